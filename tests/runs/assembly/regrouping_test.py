"""Task objects train on the batch size that their island must have."""

import contextlib
import itertools
import threading

import jax.numpy as jnp
import numpy as np
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax import launch
from diloco_jax.config import overrides
from diloco_jax.data import feed
from diloco_jax.data import samples
from diloco_jax.data import sources
from diloco_jax.data.samples import Lease
from diloco_jax.roles import process
from diloco_jax.roles.syncer import Syncer
from diloco_jax.runs import assembly
from diloco_jax.runs.assembly import regrouping
from diloco_jax.runs.directory import discovery
from diloco_jax.tasks import language_model
from diloco_jax.transport import grpc
from tests import run_folder
from tests.data import feeds


class Counting:
  """Counts in whole batches and reuses its buffer; sample k has the value k."""

  def __init__(self, rows):
    self.rows = rows

  def init(self, key):
    return {'w': jnp.zeros(1)}, {}

  def loss(self, params, state, batch, key, train):
    return jnp.mean((params['w'] - batch['x']) ** 2), (state, {})

  def batches(self, split, lease):
    if split == 'test':
      yield {'x': np.ones(self.rows, np.float32)}
      return
    x = np.zeros(self.rows, np.float32)
    for number in itertools.count(lease.begin // self.rows):
      x[:] = np.arange(self.rows) + number * self.rows
      yield {'x': x}


class Shuffled(Counting):
  def batches(self, split, lease):
    source = sources.Arrays(x=np.arange(100, dtype=np.float32))
    return samples.Batches(source, self.rows, lease, seed=0)


class Graphs(Counting):
  def batches(self, split, lease):
    return itertools.repeat({'nodes': np.ones(4), 'edges': np.ones(6)})


def configured(batch=8, preset='diloco', unequal=''):
  config = config_lib.default_config()
  config.preset, config.islands, config.steps = preset, 2, 4
  if preset == 'diloco':
    config.sync.period = 2
  config.data.batch, config.launch.unequal = batch, unequal
  config.metrics.tensorboard = False
  return config_lib.resolve(config)


@pytest.mark.parametrize('batch', [1, 3, 4, 8, 11])
@pytest.mark.parametrize('begin', [0, 6])
def test_every_sample_of_a_lease_comes_once(batch, begin):
  lease = Lease(0, 1, begin, begin + 5 * batch)
  batches = regrouping.Regrouped(Counting(4), lease, 4, batch)
  expected = np.arange(lease.begin, lease.end).reshape(5, batch)
  np.testing.assert_array_equal([x['x'] for x in batches], expected)
  assert not feed.can_turn(batches, 1)


@pytest.mark.parametrize(
  'workers', [0, pytest.param(1, marks=pytest.mark.slow)]
)
def test_lending_reads_what_a_task_of_that_size_reads(workers):
  lease = Lease(0, 2, 3, -1)
  batches = regrouping.Regrouped(Shuffled(4), lease, 4, 6)
  assert feed.can_turn(batches, 2)
  theirs = feed.Feed(Shuffled(6).batches('train', lease))
  with contextlib.closing(feed.start(batches, workers, 60.0)) as ours:
    if workers:
      feeds.warm_up(ours)
    for turn in ((1, 15), (1, 2), (0, 27), (0, 39)):
      for _ in range(2):
        np.testing.assert_array_equal(next(ours)['x'], next(theirs)['x'])
      ours.turn_to(*turn)
      theirs.turn_to(*turn)


@pytest.mark.parametrize(
  ('rows', 'settings', 'sizes', 'warning'),
  [
    (5, {}, [5, 5], ''),
    (5, {'batch': 5}, [5, 5], ''),
    (5, {'batch': 6}, [5, 5], 'data.batch=6 has no effect'),
    (5, {'preset': 'data_parallel'}, [10], ''),
    (5, {'preset': 'data_parallel', 'batch': 5}, [10], ''),
    (10, {'preset': 'data_parallel', 'batch': 5}, [20], 'data.batch=5 has no'),
    (16, {'preset': 'data_parallel'}, [32], ''),
    (5, {'unequal': '1.data.batch=8'}, [5, 8], ''),
    (5, {'unequal': '0.data.batch=2', 'batch': 5}, [2, 5], ''),
    (5, {'unequal': '1.data.path=other'}, [5, 5], 'data.path=other has no'),
  ],
)
def test_batch_sizes_and_warnings(rows, settings, sizes, warning, capsys):
  run, task = configured(**settings), Counting(rows)
  islands = [overrides.of_island(run, k) for k in range(run.island_count)]
  first = [assembly.first_batch(assembly.own_task(x, task)) for x in islands]
  assert [len(x['x']) for x in first] == sizes
  assembly.warn_of_ignored_settings(run, task)
  lines = capsys.readouterr().err.splitlines()
  assert [warning in x for x in lines] == ([True] if warning else [])


def test_batches_without_a_common_axis_are_reported(capsys):
  run, task = configured(unequal='1.data.batch=8'), Graphs(4)
  assert assembly.own_task(overrides.of_island(run, 1), task) is task
  assembly.warn_of_ignored_settings(run, task)
  assert 'do not share a leading dimension' in capsys.readouterr().err


def test_a_subclass_of_a_built_in_task_keeps_its_methods():
  class Mine(language_model.LanguageModelTask):
    def __init__(self, data):
      self.data = data

    batches, loss, rows = Counting.batches, Counting.loss, 8

  run = configured(unequal='1.data.batch=2')
  task = Mine(run.data)
  own = assembly.own_task(overrides.of_island(run, 1), task)
  assert own.loss == task.loss
  assert len(assembly.first_batch(own)['x']) == 2


def ledger(tape):
  admitted = [x for x in tape if x['kind'] == 'admitted']
  return {x['island']: x['samples_per_step'] for x in admitted}


@pytest.mark.integration
@pytest.mark.parametrize('runtime', ['virtual', 'threads'])
def test_a_run_trains_and_records_unequal_batches(runtime):
  run = configured(unequal='1.data.batch=3')
  result = diloco_jax.run(Counting(5), run, runtime)
  assert result.summary['tokens_trained'] == 4 * (5 + 3)
  assert ledger(result.tape) == {0: 5, 1: 3}


@pytest.mark.parametrize(
  ('unequal', 'samples_per_step'), [('', 10), ('0.data.batch=3', 3 + 5)]
)
def test_join_regroups(unequal, samples_per_step, tmp_path, monkeypatch):
  monkeypatch.setattr(process, 'on_signals', lambda handler: None)
  monkeypatch.setattr(process, 'ending_at_once', contextlib.nullcontext)
  monkeypatch.setattr(process, 'choose_log', lambda *args: None)
  run, task = configured(preset='data_parallel', unequal=unequal), Counting(5)
  planned = assembly.layout(run, assembly.param_shapes(task, 0))
  run_folder.make(planned.run, tmp_path)
  (tmp_path / 'token').write_text('right')
  endpoint = grpc.serve('127.0.0.1:0', 'right')
  lines = []
  syncer = Syncer(
    planned, task, workdir=tmp_path, endpoint=endpoint,
    clock=discovery.clock(tmp_path), on_line=lines.append,
  )  # fmt: skip
  thread = threading.Thread(target=syncer.run)
  thread.start()
  try:
    code = launch.join(endpoint.address, tmp_path / 'token', index=0, task=task)
  finally:
    syncer.stop('interrupted')
    thread.join()
  assert code == 0
  assert ledger(lines) == {0: samples_per_step}
