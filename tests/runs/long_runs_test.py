"""What is read and held at two ages of a run, on a disk and in a bucket."""

import contextlib
import gc
import json
import os
import shutil
import time
from unittest import mock

import psutil
import pytest

import diloco_jax
from diloco_jax import run_dir
from diloco_jax.bucket import reading
from diloco_jax.bucket import writing
from diloco_jax.host.fs import locations
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.directory import report
from diloco_jax.runs.monitoring import summarizer
from diloco_jax.sites.reported_metrics import ReportedMetrics
from diloco_jax.status import dashboard
from diloco_jax.status import prometheus
from diloco_jax.telemetry import jsonl
from diloco_jax.telemetry.analysis import live_reader
from diloco_jax.telemetry.analysis import summary
from diloco_jax.telemetry.event_log import tape_recovery
from experiments.benchmarks import aged_run
from tests.bucket.mirror_test import contents
from tests.data import object_store
from tests.telemetry import whole_runs

pytestmark = pytest.mark.slow
ISLANDS = 4


@pytest.fixture(scope='module')
def template(tmp_path_factory):
  folder = tmp_path_factory.mktemp('real')
  aged_run.train_template(folder)
  return folder


@pytest.fixture(scope='module')
def runs(template, tmp_path_factory):
  made = []
  with mock.patch.object(aged_run, 'SEGMENT_BYTES', 40_000):
    for steps in (520, 5200):
      run = aged_run.AgedRun(
        template, tmp_path_factory.mktemp('aged'), ISLANDS, 500
      )
      run.advance(steps, steps // 500)
      run.cache()
      run.advance(16)
      made.append(run)
  return made


@pytest.fixture
def young(runs, tmp_path):
  return RunDir(shutil.copytree(runs[0].paths.root, tmp_path / 'run'))


def test_an_aged_run_looks_like_a_real_one(template, runs):
  real = whole_runs.WholeRun(template)
  aged = whole_runs.WholeRun(runs[0].paths.root)
  assert {x['kind'] for x in aged.tape} - {x['kind'] for x in real.tape} <= {
    'lapsed',
    'ended',
  }
  types = {x['kind']: {k: type(v) for k, v in x.items()} for x in real.tape}
  types['ended'] = {k: x for k, x in types['left'].items() if k != 'reason'}
  for line in aged.kind(*types):
    assert {k: type(x) for k, x in line.items()} == types[line['kind']]
  assert aged.islands[0][0].keys() == max(real.rows, key=len).keys()
  for run in runs:
    found = whole_runs.summarize(run.paths.root)
    assert found['merges'] == found['global_step'] == run.step
    assert found['tokens_trained'] == ISLANDS * run.step * run.step_tokens
    assert len(found['faults']) == run.step // 500
    assert found['effective_h'] == aged_run.PERIOD


@pytest.mark.parametrize('damage', [b'', b'cut short'])
def test_a_repaired_segment_is_counted_again(young, damage):
  def merges():
    found = live_reader.RunView(young.root)
    found.catch_up()
    found.save()
    return found.merges

  intact = merges()
  young.progress.unlink()
  segment = run_dir.sealed_segment(young.syncer_tape, 2)
  content = segment.read_bytes()
  segment.write_bytes(damage) if damage else segment.unlink()
  assert merges() == merges() < intact
  segment.write_bytes(content)
  assert merges() == intact


def recover(run, root):
  ReportedMetrics(root, 3)
  return tape_recovery.read(RunDir(root).syncer_tape, run._planned.settings)


def view(_, root):
  found = live_reader.RunView(root)
  found.keep_up()
  return found


@pytest.mark.skipif(
  not psutil.LINUX, reason='Only Linux counts the bytes read.'
)
@pytest.mark.parametrize(
  'read',
  [
    recover,
    view,
    lambda _, root: report.close_books(root),
    lambda _, root: dashboard.Board(root).read(),
    lambda _, root: diloco_jax.load(root),
  ],
  ids=['recover', 'view', 'report', 'scrape', 'load'],
)
def test_ten_times_the_age_is_not_read(runs, read):
  sizes = []
  for run in (runs[0], *runs):  # The first call also imports modules.
    before = psutil.Process().io_counters().read_chars
    read(run, run.paths.root)
    sizes.append(psutil.Process().io_counters().read_chars - before)
  assert (
    sizes[2] < 1.5 * sizes[1] + 80_000
  )  # The current segment may be fuller.


def count_objects(root):
  seen = set()
  waiting = [root]
  while waiting:
    x = waiting.pop()
    if id(x) not in seen and not callable(x):
      seen.add(id(x))
      waiting += gc.get_referents(x)
  return len(seen)


@pytest.mark.parametrize('read', [recover, view])
def test_ten_times_the_age_is_not_held(runs, read):
  counts = [count_objects(read(x, x.paths.root)) for x in runs]
  assert counts[1] < 1.5 * counts[0]


@pytest.mark.parametrize(
  'damage',
  [
    lambda x: None,
    lambda x: x.progress.unlink(),
    lambda x: os.truncate(x.progress, 1000),
    lambda x: os.truncate(x.metrics_of('island_1'), 9000),
    lambda x: shutil.copy(x.metrics_of('island_1'), x.metrics_of('island_3')),
  ],
  ids=['intact', 'missing', 'damaged', 'stale', 'other_file'],
)
def test_the_cache_never_changes_the_summary(young, damage):
  damage(young)
  assert whole_runs.summarize(young.root) == summary.summary_of(
    whole_runs.WholeRun(young.root).folded()
  )


def test_a_rebuild_delays_nobody_and_no_old_value_is_served(
  runs, young, monkeypatch
):
  relayed = []
  monkeypatch.setattr(summarizer, '_relay', lambda x: relayed.extend(x.stdout))
  monkeypatch.setattr(live_reader, 'FAR_BEHIND_BYTES', 100_000)
  monkeypatch.setattr(summarizer, 'EVERY_BYTES', 1)
  monkeypatch.setattr(dashboard, 'FRESH_S', 0.0)
  young.progress.unlink()
  young.summary.unlink(missing_ok=True)
  assert report.close_books(young.root, report.INTERRUPTED) == 130
  assert not young.summary.exists()
  board = dashboard.Board(young.root, may_rebuild=False)
  step = runs[0].step
  text = prometheus.text(board.latest())
  assert f'diloco_global_step {step}.0\n' in text
  assert 'diloco_island_up{island="2"} 1.0\n' in text
  assert 'diloco_summary_rebuilding 1.0\n' in text and '_total' not in text
  with contextlib.closing(summarizer.Summarizer(young.root, 1)) as background:
    background.check()
    assert background._process.wait() == 0
  assert not relayed
  assert f'diloco_merges_total {step}.0\n' in prometheus.text(board.latest())


def test_replacements_download_little_and_lose_nothing(runs, tmp_path):
  def move():
    os.environ[locations.STAGING_VARIABLE] = str(tmp_path / str(time.time_ns()))
    store.downloads.clear()

  sizes = []
  with object_store.serve('s3') as store:
    for run in runs:
      url = f'{store.url}/{run.step}'
      move()
      with writing.staged(url) as folder:
        shutil.copytree(run.paths.root, folder, dirs_exist_ok=True)
      local = 'token', 'checkpoints/syncer/1/'  # Only the newest is uploaded.
      expected = {
        k: x
        for k, x in contents(run.paths.root).items()
        if not k.startswith(local)
      }
      for k in range(2):
        move()
        with writing.staged(url) as folder:
          assert (
            recover(run, folder).memory().merges
            == view(run, folder).merges
            == run.step
          )
          sizes.append(sum(store.downloads))
          row = json.dumps({'t_s': 1e6 + k}).encode() + b'\n'
          with contextlib.closing(
            jsonl.LineFile(RunDir(folder).syncer_metrics)
          ) as log:
            log.append(row)
          expected['metrics/syncer.jsonl'] += row
          if k:  # Whoever asks gets everything.
            assert (
              whole_runs.WholeRun(folder).rows
              == whole_runs.WholeRun(run.paths.root).rows
            )
      move()
      assert contents(reading.local(url)) == expected
  assert max(sizes[2:]) < 2 * min(sizes[:2]), sizes
