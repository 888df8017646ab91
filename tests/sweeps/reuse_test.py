"""A sweep reuses a run only for the same work, and asks about one that it cannot verify."""

import importlib
import pathlib
import sys

import pytest

import diloco_jax
from diloco_jax import main
from diloco_jax.errors import UserError
from tests import releases
from tests.comparisons import regression

SMALL = {'islands': 2, 'steps': 8, 'sync.period': 2, 'sync.fragments': 1}
TASK = """
import collections, datetime, os
from tests.comparisons import regression

class Settings(dict):
  __getattr__ = dict.get

Options = collections.namedtuple('Options', 'shift day')
OPTIONS = Options(float(os.environ.get('SHIFT', 0)), datetime.date(2020, 1, 1))
SETTINGS, DRIFT = Settings(start=3), 0.0

class Task(regression.Task):
  def __init__(self, config):
    self.rows = config.data.batch

  def batches(self, split, lease):
    if split != 'train':
      return super().batches(split, lease)
    return (self.batch(lease.lane, k) for k in range(lease.begin // self.rows, 99))

  def batch(self, lane, k):
    batch = regression.batch_of(lane, k, rows=self.rows)
    if k >= SETTINGS.start:
      batch['y'] += DRIFT + OPTIONS.shift
    return batch
"""


def sweep(folder, text=TASK, keeps=False, **arguments):
  """Sweeps with a newly loaded task, as a new process would."""
  folder = pathlib.Path(folder)
  (folder / 'reused_task.py').write_text(text)
  sys.modules.pop('reused_task', None)
  importlib.invalidate_caches()
  config = regression.config_of(SMALL | {'task': 'reused_task:Task'})
  config.data.batch = regression.ROWS
  config.metrics.eval_every_steps = config.steps
  if keeps:
    config.checkpoint.keep_unverified = True
  return diloco_jax.sweep(config, folder / 'sweep', **arguments)


@pytest.fixture
def folder(tmp_path, monkeypatch):
  monkeypatch.syspath_prepend(tmp_path)
  monkeypatch.setattr(sys, 'dont_write_bytecode', True)
  yield tmp_path
  sys.modules.pop('reused_task', None)


@pytest.mark.integration
def test_runs_of_other_work_are_moved_aside(folder, monkeypatch, capfd):
  workdir = folder / 'sweep'
  first = sweep(folder)
  assert sweep(folder, f'{TASK}# A comment.') == first
  assert 'runs again' not in capfd.readouterr().out

  monkeypatch.setenv('SHIFT', '1')
  again = sweep(folder)
  assert capfd.readouterr().out.count('because it differs in the data') == 2
  assert all(
    x['eval_loss'] != y['eval_loss'] for x, y in zip(first, again, strict=True)
  )
  assert len(list(workdir.glob('replaced/*/summary.json'))) == 2

  with pytest.raises(NameError):
    sweep(folder, TASK.replace('return batch\n', 'return typo\n'))
  assert sweep(folder) == again


@pytest.mark.integration
def test_runs_that_share_their_batches_read_them_once(tmp_path):
  class Counting(regression.Task):
    reads = 0

    def batches(self, split, lease):
      for batch in super().batches(split, lease):
        self.reads += split == 'train'
        yield batch

  config = regression.config_of(SMALL | {'steps': 64, 'sync.period': 16})
  grid = {'outer.lr': [0.5, 0.7, 0.9]}
  for task in Counting(), Counting():
    diloco_jax.sweep(config, tmp_path, grid=grid, task=task, baseline=False)
  assert 128 <= task.reads < 2 * 128


@pytest.mark.integration
def test_the_command_verifies_built_in_data_and_retrains(tmp_path, capfd):
  words = [
    '', 'sweep', '--config=tiny', f'--workdir={tmp_path}', '--nobaseline',
    '--config.metrics.final_eval_tokens=64',
  ]  # fmt: skip
  for more, finished in ([], 0), ([], 1), (['--retrain'], 0):
    assert main.main([*words, *more]) == 0
    said = ''.join(capfd.readouterr())
    assert f'{finished} of 1 runs are finished' in said


def _stored_by_a_release(folder):
  sys.path.insert(0, folder)
  sys.dont_write_bytecode = True
  sweep(folder)


@pytest.mark.slow
@pytest.mark.untimed
@pytest.mark.parametrize('commit', ['4fe3ef9f', '8392a734'])
def test_a_sweep_of_a_release_is_kept_on_request(folder, capfd, commit):
  if not releases.is_in_history(commit):
    pytest.skip('this needs the git history')
  releases.call(commit, _stored_by_a_release, str(folder))
  with pytest.raises(UserError, match=r'earlier release.*keep_unver.*retrain'):
    sweep(folder)
  capfd.readouterr()
  assert sweep(folder, keeps=True) == sweep(folder)
  assert '0: held-out loss' not in ''.join(capfd.readouterr())
  sweep(folder, TASK.replace('start=3), 0.0', 'start=3), 1.0'))
  assert capfd.readouterr().out.count('because it differs in the data') == 2


def test_tune_follows_todays_rules_in_a_releases_folder(folder):
  if not releases.is_in_history('4fe3ef9f'):
    pytest.skip('this needs the git history')
  releases.call('4fe3ef9f', _stored_by_a_release, str(folder))
  config = regression.config_of({
    'task': 'reused_task:Task', 'islands': 2, 'steps': 8,
    'data.batch': regression.ROWS, 'sync.period': 2,
  })  # fmt: skip

  (folder / 'sweep' / 'sweep.html').unlink()  # As the refusal advises.

  def warns(**more):
    arms = {'baseline': {'method': 'parallel_adamw'}}
    diloco_jax.tune(
      config, folder / 'sweep', arms=arms, trials=1, seeds=[1], **more
    )
    return (
      'An earlier version has trained'
      in (folder / 'sweep/table.md').read_text()
    )

  assert not warns()
