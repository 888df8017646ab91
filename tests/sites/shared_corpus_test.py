"""A syncer serves its token ranges to those who were invited with them."""

import contextlib
import dataclasses
import json
import os
import pathlib
import pickle
import re
import shutil
import subprocess
import sys
import time
from unittest import mock
import venv

import numpy as np
import pytest
import yaml

from diloco_jax import config as config_lib
from diloco_jax import main
from diloco_jax.config import serialization
from diloco_jax.data import options
from diloco_jax.data import provenance
from diloco_jax.data.samples import Lease
from diloco_jax.data.text import text_data
from diloco_jax.data.text import token_cache
from diloco_jax.data.text.token_cache import manifest
from diloco_jax.data.text.token_cache import prepared
from diloco_jax.data.text.token_cache import supplied
from diloco_jax.data.text.token_cache import verified
from diloco_jax.errors import UserError
from diloco_jax.launch import skypilot
from diloco_jax.roles import process
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.directory import invitations
from diloco_jax.runs.directory import listening
from diloco_jax.runs.directory import shared_corpus
from diloco_jax.sites import advertising
from diloco_jax.sites import corpus
from diloco_jax.transport import grpc_server
from diloco_jax.transport import reading

SHARD = 'train-000000.tokens'


def command(*words):
  return main.main(['', *words])


@pytest.fixture
def run(tmp_path, monkeypatch):
  monkeypatch.chdir(tmp_path)
  for name, first in ('a', 0), ('b', 50_000):
    lines = map(str, range(first, first + 20_000))
    (tmp_path / f'{name}.txt').write_text('\n'.join(lines))
  mixture = '--config.data.mixture=2 a.txt, 1 b.txt'
  assert command('tokenize', '--config=tiny', mixture, '--out=tokens') == 0
  config = config_lib.default_config()
  config.data.mixture = '2 tokens/a, 1 tokens/b'
  config.data.cache_dir = str(tmp_path / 'cache')
  config.launch.transport.tls = False
  return config_lib.resolve(config)


@contextlib.contextmanager
def serving(run, folder):
  """Yields the syncer's endpoint, without its state machine."""
  folder.mkdir()
  serialization.save(run, folder)
  RunDir(folder).token.write_text('0' * 32)
  provenance.record(
    RunDir(folder).provenance, data=run.data, tokenizer_path='', base=None
  )
  with contextlib.closing(listening.listen(run, folder)) as endpoint:
    public = {'address': endpoint.address, 'certificate': '', 'server_name': ''}
    with mock.patch.object(advertising, 'recorded', return_value=public):
      yield endpoint


def invited(run, name, *flags):
  words = '--workdir=run', f'--name={name}', f'--out={name}', *flags
  assert command('invite', *words) == 0
  access = invitations.read(name)._replace(name='')  # Loopback has no TLS here.
  return corpus.Syncer(access, run.launch.transport, 0.0, process.is_stopping)


def batches(run):
  data = text_data.TextData(run.data, 256)
  made = data.training(Lease(1, 4, 0, -1), 0)
  made = pickle.loads(pickle.dumps(made))  # As a data worker gets it.
  found = [next(made)['tokens'] for _ in range(5)]
  return data.fingerprint(), [*found, next(data.held_out('test'))['tokens']]


def test_a_bare_machine_gets_the_same_batches(run, tmp_path, monkeypatch):
  fingerprint, local = batches(run)
  with serving(run, tmp_path / 'run'):
    syncer = invited(run, 'with', '--share_data')
    (tmp_path / 'bare').mkdir()
    monkeypatch.chdir(tmp_path / 'bare')
    with pytest.raises(
      UserError, match=r'data\.mixture.*copy it.*--share_data'
    ):
      corpus.check_present(run)
    with supplied.standing_in(syncer.sources()):
      corpus.check_present(run)
      theirs, shared = batches(run)
  assert theirs == fingerprint
  np.testing.assert_array_equal(shared, local)


def test_only_the_manifests_ranges_go_only_to_the_invited(run, tmp_path):
  size = (tmp_path / 'tokens/a' / SHARD).stat().st_size
  (tmp_path / 'tokens/a/train-000001.tokens').write_text('not listed')
  with serving(run, tmp_path / 'run'):
    syncer, other = (
      invited(run, 'with', '--share_data'),
      invited(run, 'without'),
    )
    key = shared_corpus.key_of(syncer.sources()['tokens/a'].manifest)
    assert syncer._ask([key, SHARD, 0, 4]) == b'0\n1\n'
    for request in [
      [key, '../../run/token', 0, 4],
      [key, str(tmp_path / 'run/token'), 0, 4],
      [key, 'train-000001.tokens', 0, 4],
      [key, manifest.FILE, 0, 4],
      [key, SHARD, -1, 4],
      [key, SHARD, 4, 0],
      [key, SHARD, 0, size + 1],
      [key, SHARD, 0, 1 << 40],
      [key, SHARD, 0.0, 4],
      {},
    ]:
      with pytest.raises(UserError, match=r'request for|range of|no shard has'):
        syncer._ask(request)
    entry, _, signature = other.access.credential.rpartition('.')
    for credential, cause in [
      (other.access.credential, 'without --share_data'),
      ('0' * 32, 'without --share_data'),
      (f'{entry}.{key}.{signature}', 'altered'),
    ]:
      access = other.access._replace(credential=credential)
      with pytest.raises(UserError, match=cause):
        dataclasses.replace(other, access=access).sources()
    assert command('invite', '--workdir=run', '--revoke=with') == 0
    with pytest.raises(UserError, match='revoked'):
      syncer._ask([key, SHARD, 0, 4])


@pytest.mark.parametrize('repeats_field', [False, True])
def test_an_island_learns_no_name_of_the_owners_files(
  run, tmp_path, repeats_field
):
  (tmp_path / 'secret').mkdir()
  for name in 'a', 'b':
    text = (tmp_path / f'{name}.txt').read_text()
    record = json.dumps({'body': text, 'secret_field': 1})
    (tmp_path / f'secret/secret_{name}.jsonl').write_text(record)
  words = (
    '--config=tiny',
    '--config.model.vocab=300',
    f'--config.data.path={tmp_path}/secret/secret_a.jsonl',
    f'--config.data.eval_path={tmp_path}/secret/secret_b.jsonl',
    f'--config.data.cache_dir={tmp_path}/secret_cache',
    '--config.data.field=body',
  )
  assert command('tokenize', *words, '--train_tokenizer', '--out=trained') == 0
  data = dataclasses.replace(
    run.data,
    mixture='',
    path='trained',
    tokenizer='trained/tokenizer.json',
    field='body' if repeats_field else '',
  )
  run = dataclasses.replace(run, data=data)
  local = token_cache.prepare(data)
  with serving(run, tmp_path / 'run'):
    syncer = invited(run, 'with', '--share_data')
    sent = syncer._ask(None).decode()
    with supplied.standing_in(syncer.sources()):
      shared = token_cache.prepare(data)
  assert 'secret' not in sent and str(tmp_path) not in sent
  assert ('body' in sent) == repeats_field
  assert shared.root != local.root and shared.fingerprint == local.fingerprint


@pytest.mark.parametrize(
  'flags',
  [
    ('--config.data.path=a.txt', '--train_tokenizer'),
    ('--config.data.path=ids.npy',),
  ],
)
def test_a_token_folder_has_no_path_that_its_user_did_not_give(
  run, tmp_path, monkeypatch, flags
):
  monkeypatch.setenv('XDG_CACHE_HOME', str(tmp_path / 'cache'))
  np.save('ids.npy', np.arange(300, dtype=np.uint16))
  words = '--config=tiny', '--config.model.vocab=300', '--out=copied'
  assert command('tokenize', *words, *flags) == 0
  assert '"/' not in (tmp_path / 'copied' / manifest.FILE).read_text()


def drop_block_checksums(folder):
  stored = json.loads((folder / manifest.FILE).read_text())
  for shard in stored['train'] + stored['test']:
    del shard['block_checksums']
  (folder / manifest.FILE).write_text(json.dumps(stored))


def zero_a_byte(folder):
  with (folder / SHARD).open('r+b') as file:
    file.seek(5000)
    file.write(b'\0')


def tokenize_other_text(folder):
  shutil.rmtree(folder)
  words = '--config=tiny', '--config.data.path=b.txt', f'--out={folder}'
  assert command('tokenize', *words) == 0


@pytest.mark.parametrize('has_block_checksums', [True, False])
@pytest.mark.parametrize('was_served', [True, False])
@pytest.mark.parametrize(
  'damage',
  [
    zero_a_byte,
    tokenize_other_text,
    lambda folder: os.truncate(folder / SHARD, 5001),
    lambda folder: (folder / SHARD).unlink(),
  ],
)
def test_damaged_tokens_are_never_served(
  run, tmp_path, capsys, damage, was_served, has_block_checksums
):
  folder = tmp_path / 'tokens/a'
  intact = (folder / SHARD).read_bytes()
  if not has_block_checksums:
    drop_block_checksums(folder)
  with serving(run, tmp_path / 'run'):
    syncer = invited(run, 'with', '--share_data')
    key = shared_corpus.key_of(syncer.sources()['tokens/a'].manifest)
    request = [key, SHARD, 4990, 5010]
    if was_served:
      assert syncer._ask(request) == intact[4990:5010]
    damage(folder)
    for _ in range(2):
      with pytest.raises(UserError, match='a damaged token folder') as refusal:
        syncer._ask(request)
      assert str(tmp_path) not in str(refusal.value)
    log = capsys.readouterr().err
    assert log.count(f'{folder / SHARD}: got a damaged') == 1
    (folder / SHARD).write_bytes(intact)
    assert syncer._ask(request) == intact[4990:5010]


@pytest.mark.parametrize('has_block_checksums', [True, False])
@pytest.mark.parametrize('dtype', ['<u2', '<u4'])
def test_a_range_is_verified_without_a_pass_over_the_corpus(
  tmp_path, monkeypatch, dtype, has_block_checksums
):
  monkeypatch.setattr(manifest, 'SHARD_TOKENS', 1000)
  monkeypatch.setattr(manifest, 'BLOCK_TOKENS', 64)
  np.save(tmp_path / 'ids.npy', np.arange(5500, dtype=dtype))
  folder = tmp_path / 'tokens'
  data = options.DataOptions(path=str(tmp_path / 'ids.npy'))
  token_cache.prepare(data, out=str(folder))
  if not has_block_checksums:
    drop_block_checksums(folder)
  made = prepared.stored(str(folder))
  reader = verified.Reader(made)
  width = np.dtype(dtype).itemsize
  with mock.patch.object(os, 'pread', wraps=os.pread) as pread:
    for _ in range(2):
      found = reader.read(made.train[2], 60 * width, 70 * width)
      assert np.frombuffer(found, dtype).tolist() == list(range(2060, 2070))
  tokens_read = sum(x.args[1] for x in pread.call_args_list) // width
  assert tokens_read == 2 * 2 * 64 + (0 if has_block_checksums else 1000)
  (tail,) = made.test  # It begins within a file, and ends within a block.
  found = reader.read(tail, 100 * width, made.nbytes(tail))
  assert np.frombuffer(found, dtype).tolist() == list(range(5380, 5500))


def test_an_invitation_does_not_cover_later_data(run, tmp_path):
  public = dataclasses.replace(
    run, data=dataclasses.replace(run.data, mixture='1 tokens/a')
  )
  with serving(public, tmp_path / 'run'):
    access = invited(public, 'with', '--share_data').access
  with serving(run, tmp_path / 'branch') as endpoint:
    access = access._replace(address=endpoint.address)
    syncer = corpus.Syncer(access, run.launch.transport, 600.0, bool)
    assert syncer.sources().keys() == {'tokens/a'}
    key = shared_corpus.key_of(prepared.stored('tokens/b'))
    # After this crash, a restarted island learns the run's new data.
    with pytest.raises(OSError, match='no longer shares'):
      syncer._ask([key, SHARD, 0, 4])


def test_a_range_waits_for_its_islands_fragments(run, tmp_path, monkeypatch):
  monkeypatch.setattr(grpc_server, 'YIELD_S', 600.0)
  with serving(run, tmp_path / 'run') as endpoint:
    syncer = invited(run, 'with', '--share_data')
    busy = mock.Mock(side_effect=[True, True, False])
    monkeypatch.setattr(endpoint, '_is_sending_to', busy)
    syncer.sources()
    assert busy.call_args_list == [mock.call(syncer.access.island)] * 3


def test_an_outage_is_waited_out_for_a_while(run, tmp_path, monkeypatch):
  with serving(run, tmp_path / 'run') as endpoint:
    syncer = invited(run, 'with', '--share_data')
    supply, endpoint.supply = endpoint.supply, None
    with pytest.raises(OSError, match='sends no data'):
      syncer.sources()
    waiting = mock.Mock(sleep=lambda _: setattr(endpoint, 'supply', supply))
    monkeypatch.setattr(reading, 'time', waiting)
    patient = dataclasses.replace(syncer, patience_s=time.monotonic())
    assert len(patient.sources()) == 2


def test_a_syncer_cannot_name_an_islands_files(run, tmp_path):
  text = (tmp_path / 'tokens/a' / manifest.FILE).read_text()
  answer = json.dumps({'tokens/a': text.replace(SHARD, '/etc/passwd')})
  syncer = corpus.Syncer(None, run.launch.transport, 0.0, bool)
  with (
    mock.patch.object(corpus.Syncer, '_ask', return_value=answer),
    pytest.raises(UserError, match='outside its folder'),
  ):
    syncer.sources()


@pytest.mark.parametrize(
  ('mixture', 'flag', 'cause'),
  [
    ('1 a.txt', '--share_data', 'the output of `diloco-jax tokenize`'),
    ('', '--share_data', 'a run without data'),
    ('1 tokens/a', '--skypilot=job.yaml', 'add --share_data'),
  ],
)
def test_a_refused_invitation_is_not_issued(
  run, tmp_path, capsys, mixture, flag, cause
):
  data = dataclasses.replace(run.data, mixture=mixture)
  with serving(dataclasses.replace(run, data=data), tmp_path / 'run'):
    assert command('invite', '--workdir=run', '--name=a', '--out=a', flag) == 2
  assert cause in capsys.readouterr().err
  assert not (tmp_path / 'a').exists()


def test_a_skypilot_job_has_no_secret(run, tmp_path, capsys):
  with serving(run, tmp_path / 'run'):
    syncer = invited(run, 'a', '--share_data', '--skypilot=job.yaml')
  text = (tmp_path / 'job.yaml').read_text()
  job, signature = yaml.safe_load(text), syncer.access.credential[-64:]
  assert signature not in text + capsys.readouterr().out
  assert job['secrets'] == {skypilot.SECRET: None}
  assert [x[-4:] for x in job['file_mounts'].values()] == ['.whl', '.txt']


def test_a_skypilot_job_installs_the_pins_and_recovers(run, tmp_path):
  with serving(run, tmp_path / 'run'):
    invited(run, 'a', '--share_data', '--skypilot=job.yaml')
  job = yaml.safe_load((tmp_path / 'job.yaml').read_text())
  (name,) = re.findall(r'--constraint=(\S+)', job['setup'])
  mounted = pathlib.Path(job['file_mounts'][f'~/{name}'])
  pins = pathlib.Path(__file__).parents[2] / 'constraints.txt'
  assert mounted.read_text() == pins.read_text()
  assert job['resources']['job_recovery'] == {
    'max_restarts_on_errors': 5,
    'recover_on_exit_codes': [143],
  }


@pytest.mark.parametrize(
  ('settings', 'cause'),
  [
    ({'init_from': 'base', 'checkpoint.frozen_digest': 'x'}, 'frozen weights'),
    ({'data.eval_path': 'held_out.txt'}, 'data a new machine lacks'),
    ({'launch.transport.mutual_tls': True}, 'mutual TLS'),
    ({'mesh.processes': 2}, 'several hosts'),
    ({'init_from': 'base'}, ''),  # The syncer sends weights that are trained.
    ({'init_from': 'hf:a/b', 'checkpoint.frozen_digest': 'x'}, ''),
    ({'init_from': 's3://a/b', 'checkpoint.frozen_digest': 'x'}, ''),
    ({'checkpoint.frozen_digest': 'x'}, ''),  # They come from the seed.
  ],
)
def test_a_job_needs_nothing_that_a_bare_machine_lacks(
  tmp_path, settings, cause
):
  def changed(options, path, value):
    name, _, rest = path.partition('.')
    value = changed(getattr(options, name), rest, value) if rest else value
    return dataclasses.replace(options, **{name: value})

  run = config_lib.resolve(config_lib.default_config())
  for path, value in ({'data.path': 'gs://a/tokens'} | settings).items():
    run = changed(run, path, value)
  refusal = pytest.raises(UserError, match=cause or None)
  with refusal if cause else contextlib.nullcontext():
    skypilot.check(run, tmp_path / 'job.yaml', shares_data=False)


LOAD_JOB = """
import sky, sys, yaml
task = sky.Task.from_yaml_config(
  yaml.safe_load(open('job.yaml')), secrets_overrides=[(sys.argv[1], 'secret')]
)
assert all(x.use_spot for x in task.resources)
assert all(x.job_recovery['recover_on_exit_codes'] == [143] for x in task.resources)
"""


@pytest.mark.slow
@pytest.mark.untimed
@pytest.mark.extended
def test_skypilot_accepts_the_job(run, tmp_path):
  """Loading a job checks it against SkyPilot's schema, and contacts nothing."""
  with serving(run, tmp_path / 'run'):
    invited(run, 'a', '--share_data', '--skypilot=job.yaml')
  venv.create('env', symlinks=True)
  pip = sys.executable, '-m', 'pip', '--python=env/bin/python'
  subprocess.run(
    [*pip, 'install', '-q', '--no-compile', 'skypilot==0.15.0'], check=True
  )
  variables = {'HOME': str(tmp_path), 'SKYPILOT_DISABLE_USAGE_COLLECTION': '1'}
  words = 'env/bin/python', '-c', LOAD_JOB, skypilot.SECRET
  subprocess.run(words, env=os.environ | variables, check=True)
