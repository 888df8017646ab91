"""The runs with methods and traces, and the sweep, of commit 3482ee0d keep working."""

import csv
import importlib
import pathlib
import sys

import pytest

from tests.compatibility import archives
from tests.compatibility import fourth_release_test
from tests.compatibility.stored_run_test import check_resumed_log
from tests.compatibility.stored_run_test import decisions
from tests.compatibility.stored_run_test import of_kind
from tests.compatibility.third_release_test import read

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def mine(tmp_path, monkeypatch):
  monkeypatch.chdir(archives.unpack('3482ee0d', tmp_path))
  monkeypatch.syspath_prepend(tmp_path)
  yield importlib.import_module('stored_task')
  del sys.modules['stored_task']


def test_the_runs_load_and_report_the_same_totals(mine):
  for name in mine.RUNS:
    fourth_release_test.check_loads_and_reports(name, mine.make_task)


@pytest.mark.slow
@pytest.mark.parametrize('name', ['method', 'program', 'async', 'parallel'])
def test_a_run_resumes(mine, name):
  before = decisions(pathlib.Path(name))
  first = read(name, 'summary.json')['eval_loss']
  summary = mine.train(name, steps=48).summary
  assert summary['status'] == 'ok' and summary['global_step'] >= 48
  assert summary['eval_loss'] < first + 0.1
  after = decisions(pathlib.Path(name))
  assert after[: len(before)] == before
  if name != 'program':
    assert [x['merges_lost'] for x in of_kind(after, 'recovered')] == [0]
    check_resumed_log(name)


def test_the_sweep_keeps_its_runs(mine, capfd):
  def tables():
    paths = (pathlib.Path('sweep', x) for x in ('results.csv', 'curves.csv'))
    return [list(csv.DictReader(x.read_text().splitlines())) for x in paths]

  before = tables()
  for _ in range(2):
    mine.sweep()
    said = ''.join(capfd.readouterr())
    assert '2 of 2 runs are finished' in said and 'runs again' not in said
  for old, new in zip(before, tables(), strict=True):
    assert all(x.items() <= y.items() for x, y in zip(old, new, strict=True))
  assert len(list(pathlib.Path('sweep/runs').iterdir())) == len(before[0])
