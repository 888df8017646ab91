"""A sweep says which runs it has reused, and can train them again."""

import csv
import importlib
import pathlib
import sys

import pytest

import diloco_jax
from diloco_jax import main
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


def sweep(folder, text=TASK, **arguments):
  """Sweeps with a newly loaded task, as a new process would."""
  folder = pathlib.Path(folder)
  (folder / 'reused_task.py').write_text(text)
  sys.modules.pop('reused_task', None)
  importlib.invalidate_caches()
  config = regression.config_of(SMALL | {'task': 'reused_task:Task'})
  config.data.batch = regression.ROWS
  config.metrics.eval_every_steps = config.steps
  return diloco_jax.sweep(config, folder / 'sweep', **arguments)


@pytest.fixture
def folder(tmp_path, monkeypatch):
  monkeypatch.syspath_prepend(tmp_path)
  monkeypatch.setattr(sys, 'dont_write_bytecode', True)
  yield tmp_path
  sys.modules.pop('reused_task', None)


def reused(workdir):
  with (workdir / 'results.csv').open() as file:
    return [x['reused'] for x in csv.DictReader(file)]


@pytest.mark.integration
def test_changes_are_named_until_the_runs_are_trained_again(
  folder, monkeypatch, capfd
):
  workdir = folder / 'sweep'
  first = sweep(folder)
  assert reused(workdir) == ['', ''] and 'Reused' not in capfd.readouterr().out
  assert sweep(folder) == first
  assert reused(workdir) == ['no change found'] * 2
  assert '(no change found): all runs.' in capfd.readouterr().out

  monkeypatch.setenv('SHIFT', '1')
  text = f'{TASK}# A comment.'
  for _ in range(2):
    assert sweep(folder, text) == first
    assert (
      reused(workdir) == ['changed since: reused_task.py, OPTIONS.shift'] * 2
    )
  assert 'OPTIONS.shift' in (workdir / 'sweep.html').read_text()

  again = sweep(folder, text, retrain=True)
  assert all(
    x['eval_loss'] != y['eval_loss'] for x, y in zip(first, again, strict=True)
  )
  assert reused(workdir) == ['', '']
  assert len(list(workdir.glob('replaced/*/summary.json'))) == 2

  sweep(folder, text, seeds=[1], baseline=False, retrain=True)
  capfd.readouterr()
  sweep(folder, text, seeds=[0, 2], baseline=False)
  assert '(no change found): config, seed 0.' in capfd.readouterr().out


@pytest.mark.integration
def test_the_command_retrains_and_has_no_note_on_built_in_code(tmp_path, capfd):
  words = [
    '', 'sweep', '--config=tiny', f'--workdir={tmp_path}', '--nobaseline',
    '--config.metrics.final_eval_tokens=64',
  ]  # fmt: skip
  for more, finished in ([], 0), ([], 1), (['--retrain'], 0):
    assert main.main([*words, *more]) == 0
    said = ''.join(capfd.readouterr())
    assert f'{finished} of 1 runs are finished' in said and 'Reused' not in said
    assert reused(tmp_path) == ['']


def _stored_by_a_release(folder):
  sys.path.insert(0, folder)
  sys.dont_write_bytecode = True
  sweep(folder)


@pytest.mark.slow
@pytest.mark.untimed
@pytest.mark.parametrize('commit', ['3482ee0d', '4fe3ef9f'])
def test_a_sweep_of_a_release_trains_only_when_it_must(folder, capfd, commit):
  if not releases.is_in_history(commit):
    pytest.skip('this needs the git history')
  releases.call(commit, _stored_by_a_release, str(folder))
  edited = TASK.replace('start=3), 0.0', 'start=3), 1.0')

  def says(text, **arguments):
    capfd.readouterr()
    sweep(folder, text, **arguments)
    said = ''.join(capfd.readouterr())
    return said.count('0: held-out loss'), 'before 0.10 has trained' in said

  assert [says(x) for x in (TASK, edited, edited)] == [
    (0, True),
    (2, False),
    (0, False),
  ]
  assert [says(edited, retrain=x) for x in (True, False)] == [
    (2, False),
    (0, False),
  ]


def test_tune_follows_todays_rules_in_a_releases_folder(folder):
  if not releases.is_in_history('4fe3ef9f'):
    pytest.skip('this needs the git history')
  releases.call('4fe3ef9f', _stored_by_a_release, str(folder))
  config = regression.config_of({
    'task': 'reused_task:Task', 'islands': 2, 'steps': 8,
    'data.batch': regression.ROWS, 'sync.period': 2,
  })  # fmt: skip

  def warns(**more):
    arms = {'baseline': {'method': 'parallel_adamw'}}
    diloco_jax.tune(
      config, folder / 'sweep', arms=arms, trials=1, seeds=[1], **more
    )
    return 'before 0.10 has trained' in (folder / 'sweep/table.md').read_text()

  assert not warns()
