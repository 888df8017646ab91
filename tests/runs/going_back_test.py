"""Resumes that extend a budget, or that start from an old checkpoint."""

import pathlib
import shutil
import time

import pytest

import diloco_jax
from diloco_jax.bucket import writing
from diloco_jax.errors import UserError
from diloco_jax.host.fs import locations
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.saved_models import milestones
from diloco_jax.simulation import replay
from diloco_jax.telemetry.analysis import overview
from tests.data import object_store
from tests.runs.branches_test import Task
from tests.runs.branches_test import train

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
  monkeypatch.chdir(tmp_path)


def checkpoints():
  return set(pathlib.Path('run/checkpoints').glob('*/[0-9]*'))


def weight(workdir, step=None):
  return float(diloco_jax.load(workdir, Task(), step=step).params['w'][0])


@pytest.mark.parametrize('runtime', ['threads', 'one_program'])
def test_an_old_checkpoint_resumes_and_later_steps_are_set_aside(runtime):
  settings = {
    'preset': 'diloco',
    'sync__fragments': 1,
    'checkpoint__keep': 100,
    'metrics__eval_every_steps': 8,
    'inner__schedule': 'constant',
  }
  if runtime == 'threads':
    settings |= {
      'sync__limits__history_max': 2,
      'metrics__tape_segment_mb': 0.02,
    }
  train('run', runtime, steps=8, inner__lr=0.01, **settings)
  good = checkpoints()
  for steps in (40, 48):
    train('run', runtime, steps=steps, inner__lr=5.0, **settings)
  abandoned = weight('run', 32)
  for folder in ('run/model', *(checkpoints() - good)):
    shutil.rmtree(folder)
  for steps in (24, 40):  # The second start reads the log of the first.
    summary = train(
      'run', runtime, steps=steps, inner__lr=0.01, **settings
    ).summary
  assert summary['global_step'] == 40
  assert [
    x['global_step'] for x in summary['changes'] if x['setting'] == 'inner.lr'
  ] == [8, 8]
  assert 0 < weight('run', 16) < weight('run', 32) < weight('run') < 0.5
  assert weight('run', '32-abandoned-1') == abandoned
  assert milestones.kept(pathlib.Path('run')) == [16, 32]
  curve = [x['global_step'] for x in overview.load('run').evaluator]
  assert curve == sorted(curve) and curve[-1] == 40
  if runtime == 'threads':
    assert replay.replay_tape(RunDir('run').syncer_tape)


def test_milestones_that_are_only_in_a_bucket_are_set_aside(
  tmp_path, monkeypatch
):
  def move():
    monkeypatch.setenv(
      locations.STAGING_VARIABLE, str(tmp_path / str(time.time_ns()))
    )

  train('run')
  with object_store.serve('s3') as store:
    url = f'{store.url}/run'
    move()
    with writing.staged(url) as folder:
      shutil.copytree('run', folder, dirs_exist_ok=True)
    move()
    with writing.staged(url) as folder:
      assert not RunDir(folder).milestones.exists()
      assert milestones.set_aside(RunDir(folder), 0, 20)
      shutil.copytree('run/milestones/16', folder / 'milestones/32')
    move()
    with writing.staged(url) as folder:
      assert milestones.abandoned(folder) == ['32-abandoned-1']
    move()
    assert weight(url, '32-abandoned-1') == weight('run', 32)
    assert weight(url, 32) == weight('run', 16) != weight('run', 32)


@pytest.mark.parametrize('shards', [1, 2])
def test_a_token_budget_can_be_raised(shards, capsys):
  settings = {
    'steps': 1000,
    'sync__shards': shards,
    'launch__step_floor_ms': 20.0,
  }
  first = train('run', 'threads', sync__token_budget=400, **settings).summary
  with pytest.raises(UserError, match='or a higher budget'):
    train(
      'run', 'threads', sync__token_budget=400, **settings | {'steps': 2000}
    )
  second = train('run', 'threads', sync__token_budget=1200, **settings).summary
  assert first['tokens_merged'] < 1000 < second['tokens_merged'] < 1800
  assert 'raises the learning rate from 0.02 to 0.2' in capsys.readouterr().out
