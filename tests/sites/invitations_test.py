"""Invitations against a real syncer on loopback."""

import contextlib
import dataclasses
import json
import queue
import random
import shutil
import socket
import threading
from unittest import mock

import numpy as np
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax import launch
from diloco_jax import main
from diloco_jax.errors import UserError
from diloco_jax.protocol import messages as m
from diloco_jax.roles import client
from diloco_jax.roles import process
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.directory import invitations
from diloco_jax.runtimes.processes import hosts
from diloco_jax.sites import restoring
from diloco_jax.sites import supplies
from diloco_jax.sites import versions
from diloco_jax.status import dashboard
from diloco_jax.telemetry import participants
from diloco_jax.transport import base
from diloco_jax.transport import congestion
from tests.telemetry import whole_runs

PARAMS = {x: np.zeros(4, np.float32) for x in 'uv'}


def command(*words):
  return main.main(['', *words])


@contextlib.contextmanager
def serving(folder):
  config = config_lib.default_config()
  config.islands, config.steps, config.sync.islands_max = 1, 20, 2
  config.metrics.status_port, config.metrics.tensorboard = -1, False
  address, stops = f'127.0.0.1:{hosts.free_port("127.0.0.1")}', queue.Queue()
  thread = threading.Thread(
    target=launch.serve,
    args=(config_lib.resolve(config), folder),
    kwargs={'params': PARAMS, 'advertise': address},
  )
  with mock.patch.object(process, 'on_signals', stops.put):
    thread.start()
    stop = stops.get(timeout=120)
  try:
    yield address
  finally:
    stop('interrupted')
    thread.join()


def invite(folder, name='b', file='b.invite'):
  out = folder.parent / file
  words = f'--workdir={folder}', f'--name={name}', f'--out={out}'
  assert command('invite', *words) == 0
  return out


@contextlib.contextmanager
def connected(path):
  x = invitations.read(path)
  options = base.TransportOptions()
  endpoint = client.open_endpoint(x.address, x.credential, options, x.trust)
  with contextlib.closing(endpoint):
    client.ask_config(endpoint, address=x.address)
    yield endpoint


def test_an_own_loop_trains_under_its_name_and_nobody_acts_as_it(tmp_path):
  run, name = tmp_path / 'run', '<b>Zürich</b>'
  with serving(run):
    own, other = invite(run, name), invite(run, 'c', 'c.invite')
    assert own.stat().st_mode & 0o077 == 0
    island = diloco_jax.connect(params=PARAMS, invite=own)
    with connected(other) as endpoint:
      endpoint.send(base.SYNCER, m.Leave(0, 1, 'impostor'))
      endpoint.send(base.SYNCER, m.Hello(3, m.ISLAND, 0, 'n', '', ''))
      assert endpoint.receive(30)[0].message.reason == 'index'
    params = island.params
    while not island.should_stop:
      params = island.step({k: x + 1 for k, x in params.items()}, tokens=5)
  assert [x['reason'] for x in whole_runs.WholeRun(run).kind('left')] == [
    'finished'
  ]
  summary = json.loads((run / 'summary.json').read_text())
  assert summary['contributions'][0]['name'] == name
  assert summary['tokens_trained'] == 5 * island.finished_step
  assert 0 < summary['goodput'] <= 1
  assert '0 (&lt;b&gt;Zürich&lt;/b&gt;)' in (run / 'report.html').read_text()
  assert dashboard.Board(run).latest()['islands'][0]['name'] == name


def test_bad_invitations_get_their_cause_and_harm_nothing(tmp_path, capsys):
  run, path = tmp_path / 'run', tmp_path / 'bad'
  with serving(tmp_path / 'other'):
    foreign = invitations.read(invite(tmp_path / 'other', file='foreign'))
  with serving(run) as address:
    good, gone = invite(run), invite(run, 'c', 'gone')
    access = invitations.read(good)
    assert command('invite', f'--workdir={run}', '--revoke=c') == 0
    for bad, cause in [
      (gone.read_text(), 'revoked'),
      (good.read_text().replace('"b"', '"a"'), 'altered'),
      (good.read_text()[:300], 'not a complete invitation'),
      ('{"format": 2}', 'format 2'),
      (access._replace(credential='1' + access.credential[1:]), 'altered'),
      (foreign._replace(address=address), "another run's"),
    ]:
      path.unlink(missing_ok=True)
      (type(path).write_text if isinstance(bad, str) else invitations.write)(
        path, bad
      )
      for verb in ('island', 'evaluator'):
        assert command(verb, f'--invite={path}') == 2
        said = capsys.readouterr().err
        assert cause in said and access.credential[-64:] not in said
    for name, out in (('b', 'new'), ('a\nb', 'new'), ('d', 'gone')):
      words = f'--name={name}', f'--out={tmp_path / out}'
      assert command('invite', f'--workdir={run}', *words) == 2
    assert command('invite', f'--workdir={run}', '--list') == 0
    assert 'valid\tb\nisland 1\trevoked\tc\n' in capsys.readouterr().out
    good.write_text(good.read_text(), 'utf-8-sig', newline='\r\n')
    with connected(good) as endpoint:
      endpoint.send(base.SYNCER, m.AskConfig(3))  # As version 0.2.0 asks.
      detail = endpoint.receive(30)[0].message.detail
      assert versions.own() in detail and versions.UNNAMED in detail


def test_the_token_still_works_and_spares_invited_islands(tmp_path):
  run = RunDir(tmp_path / 'run')
  with serving(run.root) as address:
    invite(run.root)
    config = config_lib.serialization.load(run.root)
    options = base.TransportOptions(tls_ca=str(run.certificate))
    own = dataclasses.replace(config.launch, transport=options)
    config = dataclasses.replace(config, launch=own)
    token = run.token.read_text()
    island = diloco_jax.connect(address, PARAMS, token=token, config=config)
    island.close()
  assert island.index == 1


def test_invitations_survive_a_restart_at_another_address(tmp_path, capsys):
  run = tmp_path / 'run'
  with serving(run):
    good, gone = invite(run), invite(run, 'c', 'gone')
    assert command('invite', f'--workdir={run}', '--revoke=c') == 0
  with serving(run) as address:
    with pytest.raises(UserError, match='revoked'):
      diloco_jax.connect(address, PARAMS, invite=gone)
    diloco_jax.connect(address, PARAMS, invite=good).close()
  assert 'tls_cert' not in ''.join(capsys.readouterr())


def test_an_older_copy_accepts_the_newest_invitation_of_an_island(tmp_path):
  old, new = (
    invitations.credential('t', participants.Participant(0, k, x)).encode()
    for k, x in enumerate('ba')
  )
  assert [invitations.authorize(tmp_path, 't', x) for x in (old, new)] == [0, 0]
  assert participants.names(tmp_path) == {0: 'a'}
  with pytest.raises(ConnectionRefusedError, match='revoked'):
    invitations.authorize(tmp_path, 't', old)


def test_only_a_copy_counts_as_a_rollback_and_each_is_unique(tmp_path):
  run = tmp_path / 'run'
  run.mkdir()
  (run / 'token').touch()
  for is_resumed in (False, True):
    restoring.notice(run, is_resumed=is_resumed)
  counts = [restoring.rollbacks(run)]
  threading.Event().wait(0.02)  # A file's times have the clock's resolution.
  for minutes in (5, 9):
    copy = shutil.copytree(run, tmp_path / str(minutes))
    now = (run / 'token').stat().st_mtime + 60 * minutes + 1
    with mock.patch('time.time', return_value=now):
      restoring.notice(copy, is_resumed=True)
    counts.append(restoring.rollbacks(copy))
  assert counts == [0, 6, 10]


def test_an_unreadable_configuration_names_both_versions():
  with pytest.raises(UserError, match=r'9\.1') as raised:
    versions.read_config(json.dumps({versions.KEY: '9.1', 'given': []}))
  assert versions.own() in str(raised.value)


def test_only_the_tokenizer_is_supplied(tmp_path):
  source, target = tmp_path / 'provenance', tmp_path / 'target'
  source.mkdir()
  content = random.Random(0).randbytes(2 * supplies.CHUNK_BYTES + 1)
  for name in ('tokenizer.model', 'paths.json', '../token'):
    (source / name).write_bytes(content)
  answer = supplies.Supplier(source).answer
  supplies.fetch(answer, target, lambda _: [])
  assert [x.read_bytes() for x in target.iterdir()] == [content]
  assert answer('0:../token') == answer('-1:tokenizer.model') == ''


@pytest.mark.parametrize(
  ('name', 'size', 'cause'),
  [
    ('tokenizer/../../x.tiktoken', 1, 'named'),
    ('tokenizer/tokenizer.model.v1.py', 1, 'named'),
    ('tokenizer.json', 1 << 40, 'bytes in'),
    ('tokenizer.json', 3, 'damaged'),
  ],
)
def test_other_files_of_a_syncer_are_refused(tmp_path, name, size, cause):
  listed = json.dumps({name: [size, 'digest']})
  with pytest.raises(UserError, match=cause):
    supplies.fetch(lambda x: 'YWJj' if x else listed, tmp_path, lambda _: [])


@pytest.mark.skipif(not hasattr(socket, 'TCP_CONGESTION'), reason='needs Linux')
def test_bbr_is_advised_once_if_it_is_denied_and_the_link_is_full(caplog):
  control = congestion.Control()
  with (
    socket.create_server(('127.0.0.1', 0)) as server,
    socket.create_connection(server.getsockname()),
    mock.patch.object(congestion, '_is_loopback', return_value=False),
    mock.patch('socket.socket.setsockopt', side_effect=PermissionError),
  ):
    control.select(f'host:{server.getsockname()[1]}', is_server=False)
  for busy, count in (([True, False], 0), ([True], 1)):
    for x in busy * 200:
      control.observe(x)
    assert caplog.text.count('tcp_bbr') == count
