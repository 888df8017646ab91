"""Addresses, certificates, restores and consoles of a run with invited sites."""

import contextlib
import shutil
import socket
import textwrap
import time
from unittest import mock

import jax
import numpy as np
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax.bucket import capture
from diloco_jax.bucket import reading
from diloco_jax.bucket import writing
from diloco_jax.cli.subcommands import invite
from diloco_jax.config import serialization
from diloco_jax.config.builtin import connect
from diloco_jax.config.builtin import tiny
from diloco_jax.host.fs import locations
from diloco_jax.roles import client
from diloco_jax.roles import syncer
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.runs.directory import invitations
from diloco_jax.runtimes.processes import serve
from diloco_jax.sites import advertising
from diloco_jax.sites import console
from diloco_jax.sites import restoring
from diloco_jax.transport import base
from diloco_jax.transport import grpc
from diloco_jax.transport import grpc_server
from tests.data import object_store
from tests.sites import invitations_test as sites


def _advertised(folder, shipped=tiny):
  run = advertising.with_room(config_lib.resolve(shipped.get_config()))
  folder.mkdir(exist_ok=True)
  serialization.save(run, folder)
  RunDir(folder).token.write_text('secret')
  return advertising.encrypted(run, folder, 'localhost:1')


def _island_of(folder, file):
  return invitations.authorize(
    folder, 'secret', invitations.read(file).credential.encode()
  )


def _first_event(address, options, trust=None):
  with contextlib.closing(
    client.open_endpoint(address, 'secret', options, trust)
  ) as endpoint:
    return type(endpoint.receive(60)[0]), endpoint.trouble


@pytest.mark.parametrize(
  ('flags', 'expected'),
  [
    ((), ('0.0.0.0', 19000)),
    (
      ('--config.launch.address=127.0.0.1', '--config.launch.port=8476'),
      ('127.0.0.1', 8476),
    ),
  ],
)
def test_only_flags_replace_the_advertised_address(tmp_path, flags, expected):
  with mock.patch.object(
    serve, '_with_model', side_effect=KeyboardInterrupt
  ) as waiting:
    sites.command(
      'syncer',
      '--config=connect',
      f'--workdir={tmp_path}',
      '--advertise=a.invalid:19000',
      *flags,
    )
  launch = waiting.call_args.args[0].launch
  assert (launch.address, launch.port) == expected


def test_an_island_that_meets_the_check_of_the_port_tries_again():
  probe = grpc.serve('127.0.0.1:0', grpc_server.PROBE)
  with contextlib.closing(
    client.open_endpoint(probe.address, 'secret', base.TransportOptions())
  ) as island:
    while island.trouble == 'no answer yet':
      time.sleep(0.01)
    probe.close()
    with contextlib.closing(grpc.serve(probe.address, 'secret')):
      assert isinstance(island.receive(60)[0], base.PeerUp)


def test_certificates_after_a_move_through_a_relay_and_of_a_private_authority(
  tmp_path,
):
  run, file = _advertised(tmp_path), RunDir(tmp_path).certificate
  plain = base.TransportOptions()
  with contextlib.closing(
    grpc.serve('127.0.0.1:0', 'secret', run.launch.transport)
  ) as moved:
    assert (
      _first_event(moved.address, base.TransportOptions(tls_ca=str(file)))[0]
      is base.PeerUp
    )
    assert 'tls_ca' in _first_event(moved.address, plain, base.Trust('', ''))[1]
  trust = base.Trust(file.read_text(), advertising.SERVER_NAME)
  with socket.create_server(('127.0.0.1', 0)) as relay:
    island = client.open_endpoint(
      f'localhost:{relay.getsockname()[1]}', 'x', plain, trust
    )
    with contextlib.closing(island), relay.accept()[0] as connection:
      assert b'localhost' in connection.recv(4096)


@pytest.mark.parametrize('width', [40, 72, 76])
def test_a_wrapped_invitation_is_read(tmp_path, width):
  _advertised(tmp_path / 'run')
  file = sites.invite(tmp_path / 'run', 'Site B')
  access = invitations.read(file)
  file.write_text(
    '\r\n'.join(textwrap.fill(x, width) for x in file.read_text().splitlines())
  )
  assert invitations.read(file) == access


@pytest.mark.parametrize(
  ('shipped', 'text'),
  [(tiny, '--config.data.path='), (connect, 'diloco_jax.connect(')],
)
def test_invite_prints_what_the_site_must_run(tmp_path, shipped, text):
  _advertised(tmp_path, shipped)
  assert text in invite.issue(tmp_path, 'b', tmp_path / 'b')


def test_a_restore_keeps_forgotten_invitations_and_can_revoke_them(tmp_path):
  run, copy = tmp_path / 'run', tmp_path / 'copy'
  _advertised(run)
  shutil.copytree(run, copy)
  kept, revoked = (sites.invite(run, x, x) for x in 'ab')
  restoring.notice(copy, is_resumed=True)
  new = sites.invite(copy, 'c', 'c')
  assert 'check the spelling' in invite.revoke(copy, 'b')
  assert _island_of(copy, new) != _island_of(copy, kept) == 0
  assert _island_of(copy, sites.invite(copy, 'b', 'again'))
  with pytest.raises(ConnectionRefusedError, match='revoked'):
    _island_of(copy, revoked)


@pytest.mark.integration
@pytest.mark.parametrize('is_from_0_3', [False, True])
def test_only_the_syncer_gets_the_key_from_a_bucket(
  tmp_path, monkeypatch, is_from_0_3
):
  def keys(disk):
    monkeypatch.setenv(locations.STAGING_VARIABLE, str(tmp_path / disk))
    return (x.read_bytes() for x in (tmp_path / disk).rglob('*key.pem'))

  with object_store.serve('gs') as emulator:
    url, made = f'{emulator.url}/run', keys('first')
    with monkeypatch.context() as old:
      if is_from_0_3:
        old.setattr(capture, '_LOCAL', capture._LOCAL - {'syncer.key.pem'})
        old.setattr(writing, 'store_key', lambda _: None)
      with writing.staged(url) as folder:
        _advertised(folder)
    (key,) = made
    for k in range(2):
      found = keys(f'reader{k}')
      assert RunDir(reading.local(url)).certificate.exists() and not list(found)
      keys(f'syncer{k}')
      with writing.staged(url) as folder:
        assert RunDir(folder).private_key.read_bytes() == key


@pytest.mark.integration
def test_the_console_and_the_report_of_a_healthy_run(
  tmp_path, capsys, monkeypatch
):
  monkeypatch.setattr(console, '_LOOK_EVERY_S', 0.05)
  monkeypatch.setattr(syncer, 'ROW_EVERY_S', 0.01)
  run, said = tmp_path / 'run', ''
  with sites.serving(run):
    while '0 of 1 islands are ready' not in (
      said := said + capsys.readouterr().out
    ):
      time.sleep(0.05)
    island = diloco_jax.connect(params=sites.PARAMS, invite=sites.invite(run))
    while not island.should_stop:
      time.sleep(0.05)
      island.step(island.params, tokens=1, loss=0.25)
  assert 'of 20 | training loss 0.2500' in capsys.readouterr().out
  assert 'is missing' not in (run / 'report.html').read_text()


def test_a_newcomer_does_not_change_the_measured_period():
  pace = syncer.Pace(2)
  pace.update(10, {0: 60})
  assert pace.update(12, {0: 72, 1: 1}) == 12


@pytest.mark.integration
def test_a_folder_gives_its_newest_model_whatever_the_serial_numbers(tmp_path):
  config, run, site = tiny.get_config(), tmp_path / 'run', tmp_path / 'site'
  config.islands, config.checkpoint.every_s = 1, 60.0
  for config.steps, name in ((8, 'island_0/99'), (16, 'island_1/1')):
    diloco_jax.run(assembly.make_task, config, workdir=run)
    newest = max(
      (run / 'checkpoints/island_0').glob('[0-9]*'), key=lambda x: int(x.name)
    )
    shutil.copytree(newest, site / 'checkpoints' / name)
  shutil.copy(run / 'config.json', site)
  RunDir(site).joined.parent.mkdir(exist_ok=True)
  RunDir(site).joined.touch()
  both = diloco_jax.load(site).params
  shutil.rmtree(site / 'checkpoints/island_0')
  jax.tree.map(
    np.testing.assert_array_equal, both, diloco_jax.load(site).params
  )
