"""The runs, invitations and chat tokens of commit d643459 keep working."""

from concurrent import futures
import contextlib
import dataclasses
import os
import pathlib

from huggingface_hub import constants
import numpy as np
import portpicker
import pytest

import diloco_jax
from diloco_jax import main
from diloco_jax.config import schema
from diloco_jax.config import serialization
from diloco_jax.migrations.settings import Migrated
from diloco_jax.runs import assembly
from tests.compatibility import archives
from tests.compatibility.d643459 import write_runs
from tests.compatibility.stored_run_test import check_resumed_log
from tests.compatibility.stored_run_test import decisions
from tests.compatibility.stored_run_test import digest
from tests.compatibility.stored_run_test import files
from tests.compatibility.stored_run_test import logged_settings
from tests.compatibility.stored_run_test import of_kind
from tests.compatibility.third_release_test import command
from tests.compatibility.third_release_test import read

ROOT = pathlib.Path(__file__).parents[2]
RUNS = ('unequal', 'sites', 'connect')
STEPS = 40
LONGER = f'--config.steps={STEPS}'
PACED = '--config.launch.step_floor_ms=100'


@pytest.fixture(autouse=True)
def copy(tmp_path, monkeypatch):
  monkeypatch.chdir(archives.unpack('d643459', tmp_path))
  monkeypatch.setenv('PYTHONPATH', str(ROOT))
  monkeypatch.setattr(constants, 'HF_HUB_CACHE', str(tmp_path / 'hub'))
  monkeypatch.setattr(constants, 'HF_HUB_OFFLINE', True)


def check_loads_and_reports(name, *task):
  stored, run = read(name, 'summary.json'), serialization.load(name)
  assert schema.config_hash(run) == read(name, 'config.json')['config_hash']
  assert digest(diloco_jax.load(name, *task).params) == stored['params_digest']
  check_report(name, stored)


def check_report(name, stored):
  command('report', f'--workdir={name}')
  if 'islands_live_in_rounds' not in stored:  # Version 0.8 and earlier.
    stored['islands_live_in_rounds'] = stored.pop('islands_live')
  check_contains(read(name, 'summary.json'), stored, name)


def check_sweep_is_extended(words):
  def finished():
    summaries = pathlib.Path('sweep/runs').glob('*/summary.json')
    return {(x.parent, x.stat().st_mtime_ns) for x in summaries}

  before = finished()
  command(*words[:-1], '--grid=outer.lr=0.7,0.4')
  assert finished() > before and len(finished()) == len(before) + 1
  ((new, _),) = finished() - before
  assert serialization.load(new).migrated == Migrated(samples_rows=False)


def check_contains(found, stored, where):
  """Compares JSON values, whose objects may have gained keys."""
  if isinstance(stored, dict):
    for key, value in stored.items():
      check_contains(found[key], value, f'{where}.{key}')
  elif isinstance(stored, list):
    for new, old in zip(found, stored, strict=True):
      check_contains(new, old, where)
  else:
    same = pytest.approx(stored) if isinstance(stored, float) else stored
    assert found == same, where


@contextlib.contextmanager
def resuming(name):
  """Checks that the block continues a run from where the release left it."""
  workdir = pathlib.Path(name)
  before, stored = decisions(workdir), read(name, 'summary.json')
  stored_hash = read(name, 'config.json')['config_hash']
  yield
  after = decisions(workdir)
  assert after[: len(before)] == before
  added = after[len(before) :]

  (recovered,) = of_kind(added, 'recovered')
  newest = {x['fragment']: x['digest'] for x in of_kind(before, 'merge')}
  assert recovered['merges_lost'] == 0
  assert recovered['digests'] == [newest[p] for p in sorted(newest)]
  assert recovered['momentum'] == [True] * len(newest)
  admitted = [x for x in of_kind(added, 'admitted') if x['island'] >= 0]
  assert sorted(x['island'] for x in admitted) == [0, 1]
  if name != 'connect':  # A user's loop keeps its own checkpoints.
    assert {x['entry'] for x in admitted} == {'own_checkpoint'}
    assert sum(x['first_step'] for x in admitted) == stored['inner_steps_total']

  old, new = map(logged_settings, (before, added))
  assert (new.fingerprint, new.steps) == (old.fingerprint, STEPS)
  assert schema.config_hash(serialization.load(name)) == stored_hash

  summary = read(name, 'summary.json')
  assert summary['status'] == 'ok' and summary['global_step'] >= STEPS
  assert summary['merges'] == len(of_kind(after, 'merge')) > stored['merges']
  assert digest(diloco_jax.load(name).params) == summary['params_digest']
  check_resumed_log(name)


@pytest.mark.parametrize('name', RUNS)
def test_it_loads_with_the_same_parameters_and_reports_the_same_totals(name):
  stored, run = read(name, 'summary.json'), serialization.load(name)
  assert schema.config_hash(run) == read(name, 'config.json')['config_hash']
  assert digest(diloco_jax.load(name).params) == stored['params_digest']
  check_report(name, stored)
  assert '<svg' in pathlib.Path(name, 'report.html').read_text('utf-8')


def test_it_evaluates_to_the_same_loss(capsys):
  stored = read('unequal', 'summary.json')['eval_loss']
  command('evaluate', '--workdir=unequal')
  loss = float(capsys.readouterr().out.split('loss: ')[1].split()[0])
  assert loss == pytest.approx(stored, 1e-4)


@pytest.mark.parametrize('name', write_runs.SITE_DATA)
def test_the_folder_of_an_island_holds_the_global_model(name):
  stored = read('sites', 'summary.json')['params_digest']
  assert digest(diloco_jax.load(name).params) == stored


def test_the_model_state_of_own_loops_loads():
  assert diloco_jax.load('connect').state['mean'].tolist() == [7, 8]


def test_unequal_islands_resume():
  with resuming('unequal'):
    command(*write_runs.UNEQUAL, LONGER, PACED)


@pytest.mark.slow
def test_own_loops_resume():
  stored = diloco_jax.load('connect').params
  os.remove('connect/syncer.address')
  words = *write_runs.CONNECT, LONGER, '--config.launch.port=0'
  with (
    resuming('connect'),
    write_runs.running(*words) as syncer,
    futures.ThreadPoolExecutor() as pool,
  ):
    address = write_runs.wait_for_address(syncer, 'connect')
    first = list(pool.map(write_runs.own_loop, [address] * 2, range(2)))
  # The later loop may begin after a merge.
  assert digest(stored) in map(digest, first)


def test_the_invitations_are_listed(capsys):
  command('invite', '--workdir=sites', '--list')
  rows = [x.split('\t')[:3] for x in capsys.readouterr().out.splitlines()]
  assert rows == [
    ['island 0', 'valid', 'site-a'],
    ['island 1', 'valid', 'site-b'],
    ['island 2', 'revoked', 'revoked'],
  ]


@pytest.mark.slow
def test_invited_sites_resume_and_a_revoked_one_is_refused(capsys):
  # Another program may have the port that the invitations name.
  address = f'127.0.0.1:{portpicker.pick_unused_port()}'
  moved = f'--syncer={address}'
  os.remove('sites/syncer.address')
  with resuming('sites'), contextlib.ExitStack() as processes:
    words = *write_runs.SITES, LONGER, f'--advertise={address}'
    syncer = processes.enter_context(write_runs.running(*words))
    write_runs.wait_for_address(syncer, 'sites')
    os.rename('revoked.invite', 'third.invite')  # The message names the file.
    assert main.main(['', 'island', '--invite=third.invite', moved]) == 2
    assert 'revoked' in capsys.readouterr().err
    for name in write_runs.SITE_DATA:
      words = *write_runs.island_command(name), moved, PACED
      processes.enter_context(write_runs.running(*words))
  summary = read('sites', 'summary.json')
  assert [x['name'] for x in summary['contributions']] == ['site-a', 'site-b']
  for name in write_runs.SITE_DATA:
    assert digest(diloco_jax.load(name).params) == summary['params_digest']
    check_resumed_log(name)


@pytest.mark.integration
def test_chats_that_are_tokenized_again_give_the_same_batch():
  cached = files('chat_cache')
  run = write_runs.chat_config()
  run = dataclasses.replace(run, data=dataclasses.replace(run.data, reader=2))
  batch = assembly.first_batch(assembly.make_task(run))
  with np.load('chat_batch.npz') as stored:
    np.testing.assert_equal(batch, dict(stored))
  assert cached.items() <= files('chat_cache').items()
