"""The interrupted runs, the finished runs and the sweeps of commit 4fe3ef9f keep working."""

import csv
import importlib
import pathlib
import shutil
import sys

import numpy as np
import pytest

import diloco_jax
from diloco_jax import main
from diloco_jax.config import schema
from diloco_jax.config import serialization
from diloco_jax.methods import fedbuff
from tests.compatibility import archives
from tests.compatibility import fourth_release_test
from tests.compatibility.stored_run_test import check_resumed_log
from tests.compatibility.stored_run_test import decisions
from tests.compatibility.stored_run_test import files
from tests.compatibility.stored_run_test import of_kind
from tests.compatibility.third_release_test import read

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def mine(tmp_path, monkeypatch):
  monkeypatch.chdir(archives.unpack('4fe3ef9f', tmp_path))
  shutil.copy(archives.HERE / 'd643459/corpus.txt', tmp_path)
  monkeypatch.syspath_prepend(tmp_path)
  yield importlib.import_module('stored_task')
  del sys.modules['stored_task']


def check_outcome(mine, folder, listing='resumed.json', ignored=()):
  """Compares a run's model and totals with those that the release has listed."""
  expected = read('.', listing)[str(folder)]
  params = diloco_jax.load(folder, mine.make_task).params
  # Another CPU may round differently.
  np.testing.assert_allclose(
    [*params['w'], *params['b']], expected.pop('params'), atol=1e-4
  )
  summary = read(folder, 'summary.json')
  for name in expected.keys() - set(ignored):
    value = expected[name]
    same = pytest.approx(value, rel=1e-4) if isinstance(value, float) else value
    assert summary.get(name) == same, name


def test_the_runs_load_and_report_the_same_totals(mine):
  for name in mine.FINISHED:
    fourth_release_test.check_loads_and_reports(name, mine.make_task)
  for name in mine.INTERRUPTED:
    # The command exits with the code of the run's status.
    assert main.main(['', 'report', f'--workdir={name}']) == 130
    assert pathlib.Path(name, 'report.html').exists()
    check_outcome(mine, name, 'interrupted.json')


@pytest.mark.parametrize('name', ['islands', 'job', 'trace', 'paced'])
def test_an_interrupted_run_resumes_as_in_the_release(
  mine, name, capsys, monkeypatch
):
  # The release dropped FedBuff's last buffer.
  monkeypatch.setattr(fedbuff, '_is_over', lambda *_: False)
  stored = read(name, 'config.json')['config_hash']
  mine.simulate(name)
  assert 'resuming at step' in capsys.readouterr().err
  check_outcome(mine, name)
  assert schema.config_hash(serialization.load(name)) == stored
  check_resumed_log(name)


def test_the_machine_of_the_trace_returns_with_its_index(mine):
  def islands():
    admitted = of_kind(decisions(pathlib.Path('trace')), 'admitted')
    return [x['island'] for x in admitted if x['t_s'] > 30]

  assert not islands()
  mine.simulate('trace')
  assert islands() == [0]


def test_the_program_resumes_as_in_the_release(mine):
  mine.train('program', steps=48)
  check_outcome(mine, 'program', ignored=['wall_s'])


@pytest.mark.slow
@pytest.mark.parametrize('name', ['quorum', 'parallel'])
def test_a_run_in_real_time_resumes(mine, name):
  before = decisions(pathlib.Path(name))
  first, pace = read(name, 'summary.json'), serialization.load(name).sync.pace
  summary = mine.train(name, steps=48).summary
  assert summary['status'] == 'ok' and summary['global_step'] >= 48
  assert summary['eval_loss'] < first['eval_loss']
  assert serialization.load(name).sync.pace == pace
  after = decisions(pathlib.Path(name))
  assert after[: len(before)] == before
  assert [x['merges_lost'] for x in of_kind(after, 'recovered')] == [0]
  check_resumed_log(name)


def check_trains_nothing(folder, sweep, capfd):
  def tables():
    paths = (pathlib.Path(folder, x) for x in ('results.csv', 'curves.csv'))
    return [list(csv.DictReader(x.read_text().splitlines())) for x in paths]

  def event_logs():
    runs = files(pathlib.Path(folder, 'runs'))
    return {k: x for k, x in runs.items() if k.parent.name == 'tape'}

  rows, logs = tables(), event_logs()
  sweep()
  said = ''.join(capfd.readouterr())
  assert '1 of 1 runs are finished' in said
  assert '1 of 1 baselines are finished' in said
  assert logs and event_logs() == logs
  for old, new in zip(rows, tables(), strict=True):
    assert all(x.items() <= y.items() for x, y in zip(old, new, strict=True))


def test_the_sweep_keeps_its_runs(mine, capfd):
  check_trains_nothing('sweep', mine.sweep, capfd)
  runs = map(serialization.load, pathlib.Path('sweep/runs').iterdir())
  assert {x.migrated.had_other_rules for x in runs} == {True}


def test_the_sweep_on_a_text_file_keeps_its_runs_and_its_reader(mine, capfd):
  check_trains_nothing('text_sweep', mine.sweep_text, capfd)
  runs = map(serialization.load, pathlib.Path('text_sweep/runs').iterdir())
  assert [x.data.reader for x in runs] == [3, 3]


def test_the_interrupted_sweep_resumes_as_in_the_release(mine):
  (interrupted,) = pathlib.Path('stopped_sweep/runs').iterdir()
  mine.sweep('stopped_sweep')
  check_outcome(mine, interrupted)
  # The name of a new run's folder depends on the settings that exist.
  (baseline,) = set(interrupted.parent.iterdir()) - {interrupted}
  expected = read('.', 'resumed.json')
  (released,) = (
    x
    for k, x in expected.items()
    if k.startswith('stopped_sweep') and k != str(interrupted)
  )
  loss = read(baseline, 'summary.json')['eval_loss']
  assert loss == pytest.approx(released['eval_loss'], rel=1e-4)
