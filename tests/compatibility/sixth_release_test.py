"""The packed payloads, program, sweep and sites of commit 25ae3249 keep working."""

import collections
import importlib
import pathlib
import shutil

import pytest

from diloco_jax.data.text import order
from tests.compatibility import archives
from tests.compatibility import fifth_release_test
from tests.compatibility import fourth_release_test
from tests.compatibility.stored_run_test import check_resumed_log
from tests.compatibility.stored_run_test import decisions
from tests.compatibility.stored_run_test import of_kind
from tests.compatibility.third_release_test import command

pytestmark = pytest.mark.integration
write_runs = importlib.import_module('tests.compatibility.25ae3249.write_runs')


@pytest.fixture(autouse=True)
def copy(tmp_path, monkeypatch):
  monkeypatch.chdir(archives.unpack('25ae3249', tmp_path))
  for name in 'config.py', 'corpus.txt':
    shutil.copy(archives.HERE / 'd643459' / name, tmp_path)


@pytest.mark.parametrize('name', ['packed', 'program', 'sites'])
def test_it_loads_and_reports_the_same_totals(name):
  fourth_release_test.check_loads_and_reports(name)


def test_the_sweep_keeps_its_runs_when_it_is_extended():
  def finished():
    summaries = pathlib.Path('sweep/runs').glob('*/summary.json')
    return {(x.parent, x.stat().st_mtime_ns) for x in summaries}

  before = finished()
  command(*write_runs.SWEEP)
  assert finished() == before
  command(*write_runs.SWEEP, '--grid=outer.momentum=0.5,0.25')
  assert finished() > before
  assert len(finished()) == len(before) + 2


@pytest.mark.parametrize(
  ('mixed', 'rows'),
  [
    ('3 corpus.txt, 1 sums.txt', (range(72, 84), range(24, 28))),
    ('1 sums.txt, 1 corpus.txt', (range(72, 80), range(24, 32))),
  ],
)
def test_the_program_continues_each_source(mixed, rows, monkeypatch):
  positions = collections.defaultdict(list)
  window = order.BlockOrder.window

  def watched(self, lane, position):
    if lane == 1:  # Checks of the data read from the first shard.
      positions[self._seed].append(position)
    return window(self, lane, position)

  monkeypatch.setattr(order.BlockOrder, 'window', watched)
  words = [x for x in write_runs.PROGRAM if 'mixture' not in x]
  command(*words, f'--config.data.mixture={mixed}', '--config.steps=28')
  assert positions == {'0/0': list(rows[0]), '0/1': list(rows[1])}


@pytest.mark.slow
def test_the_packed_run_resumes_and_then_drops_a_source():
  command(*write_runs.PACKED, '--config.steps=32')
  words = write_runs.PACKED
  command(*words, '--config.steps=40')
  words = [x for x in words if 'mixture' not in x]
  command(*words, '--config.steps=48', '--config.data.mixture=1 sums.txt')
  lines = decisions(pathlib.Path('packed'))
  assert [x['merges_lost'] for x in of_kind(lines, 'recovered')] == [0, 0, 0]
  # A quarter of the rows of the first 40 steps were from this source.
  assert sum(x['begin'] for x in of_kind(lines, 'admitted')[-2:]) >= 80
  check_resumed_log('packed')


@pytest.mark.slow
@pytest.mark.extended
def test_the_sites_resume():
  fifth_release_test.check_sites_resume()
