"""Counts where the host of a virtual run waits for its device, or copies from it."""

import json
import threading
import types
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import diloco_jax
from diloco_jax.chaos import plan
from diloco_jax.errors import UserError
from diloco_jax.host import host_memory
from diloco_jax.runtimes.virtual import conditions
from diloco_jax.runtimes.virtual import islands
from diloco_jax.runtimes.virtual import writing
from diloco_jax.storage import checkpoints
from diloco_jax.syncer import device_merge
from diloco_jax.syncer import store
from diloco_jax.training.train_step import TrainStep
from tests.runtimes.virtual import trial

pytestmark = pytest.mark.integration


class Queue:
  """A device that is so slow that a result is ready only once it has been read.

  Attributes:
    emptied: The kind of each result that was read with no step queued behind it.
  """

  def __init__(self, monkeypatch):
    self.steps = self.checks = 0
    self.emptied = []
    step, are_finite = TrainStep.__call__, device_merge._are_finite

    def dispatch(*arguments):
      stepped = step(*arguments)
      self.steps += 1
      return stepped._replace(loss=Result(self, 'loss', stepped.loss))

    def check(tensors):
      self.checks += 1
      return Result(self, 'flags', are_finite(tensors))

    monkeypatch.setattr(TrainStep, '__call__', dispatch)
    monkeypatch.setattr(device_merge, '_are_finite', check)


class Result:
  def __init__(self, queue, kind, value):
    self._queue, self._kind, self._value = queue, kind, value
    self._steps = queue.steps

  def __array__(self, dtype=None, copy=None):
    if self._steps == self._queue.steps:
      self._queue.emptied.append(self._kind)
    return np.asarray(self._value, dtype)

  def is_ready(self):
    return False

  def copy_to_host_async(self):
    pass


@pytest.mark.parametrize('every', [0, 100])
def test_data_parallelism_rarely_empties_the_queue(monkeypatch, every):
  queue = Queue(monkeypatch)
  settings = {'preset': 'data_parallel', 'metrics.eval_every_steps': every}
  trial.run(trial.config(steps=200, **settings))
  assert queue.steps == 200
  assert 0 < len(queue.emptied) <= 0.05 * queue.steps


def test_data_parallelism_evaluates_the_step_that_has_finished():
  def losses(steps):
    settings = {'metrics.eval_every_steps': 7, 'inner.total_steps': 20}
    config = trial.config(preset='data_parallel', steps=steps, **settings)
    return [x['eval_loss'] for x in trial.run(config).history['evaluator']]

  assert losses(20)[0] == pytest.approx(losses(7)[-1], rel=1e-5)


@pytest.mark.parametrize('method', ['decoupled_muloco', 'fedbuff'])
def test_the_merges_of_a_method_rarely_empty_the_queue(monkeypatch, method):
  queue = Queue(monkeypatch)
  trial.run(trial.config(method=method, steps=192, **{'sync.period': 8}))
  assert queue.checks >= 24
  assert queue.emptied.count('flags') <= 0.1 * queue.checks


def test_a_merge_that_is_not_finite_is_found_later_and_never_saved(
  monkeypatch, tmp_path
):
  def merge(deltas, weights):
    return jax.tree.map(lambda x: jnp.log(-1 - x**2), deltas[0])

  Queue(monkeypatch)
  with pytest.raises(UserError, match=r'sync\.merge.*NaN or infinity'):
    trial.run(trial.config(), tmp_path, merge=merge)
  assert not any((tmp_path / x).exists() for x in ('model', 'best'))
  seen = []
  callback = types.SimpleNamespace(on_merge=seen.append)
  with pytest.raises(UserError, match='NaN or infinity'):
    trial.run(trial.config(), merge=merge, callback=callback)
  assert not seen


@pytest.mark.parametrize('has_room', [True, False])
def test_it_trains_while_a_checkpoint_is_written(
  monkeypatch, tmp_path, has_room
):
  save, has_trained = checkpoints.Checkpoints.save, threading.Event()
  waited = []

  def slow_save(*arguments):
    has_trained.clear()
    if not waited:
      waited.append(has_trained.wait(60 if has_room else 0.1))
    return save(*arguments)

  monkeypatch.setattr(checkpoints.Checkpoints, 'save', slow_save)
  if not has_room:
    monkeypatch.setattr(host_memory, 'spare_bytes', int)
  config = trial.config(steps=256, **{'checkpoint.wall_every_s': 1e-6})
  trial.run(config, tmp_path, lambda _: has_trained.set())
  assert waited == [has_room]


def test_the_writer_gets_what_the_arrays_were_before_a_donation():
  writer, may_write, written = writing.Writer(), threading.Event(), []
  x = jnp.arange(1024.0)
  writer.start(lambda copy: may_write.wait() and written.append(copy), x)
  jax.jit(jnp.negative, donate_argnums=0)(x).block_until_ready()
  may_write.set()
  writer.finish()
  np.testing.assert_array_equal(written, [np.arange(1024)])


@pytest.mark.parametrize(
  'fault',
  [
    plan.Fault(300.0, plan.CRASH_ISLAND, 1, 6.0, how='checkpoint'),
    plan.Fault(200.0, plan.LEAVE, 1, 90.0, how='checkpoint'),
  ],
)
def test_only_the_checkpoints_near_a_crash_are_copied(tmp_path, fault):
  config = trial.config(tmp_path, [fault], steps=340)
  config.checkpoint.every_s = 10.0
  save, copied = islands.Island.save, []

  def counted(island):
    copied.append((saved := save(island)) is not None)
    return saved

  with mock.patch.object(islands.Island, 'save', counted):
    result = trial.run(config)
    few = sum(copied)
    with mock.patch.object(
      conditions, 'checkpoint_horizon_s', return_value=np.inf
    ):
      expected = trial.run(config)
  assert few <= 7 < 20 <= sum(copied) - few
  assert trial.decisions(result) == trial.decisions(expected)
  assert trial.distance(result.params, expected.params) == 0


def test_only_a_call_gets_the_islands_and_they_are_not_copied_early(tmp_path):
  release, kept = islands.Island.release, []

  def watched(island, **named):
    release(island, **named)
    kept.append(
      {isinstance(x, jax.Array) for x in jax.tree.leaves(island.params)}
    )

  config = trial.config(steps=16)
  with mock.patch.object(islands.Island, 'release', watched):
    result = trial.run(config)
    diloco_jax.sweep(config, tmp_path, baseline=False)
  assert kept == [{True}] * 3 + [set()] * 3
  assert trial.distance(result.islands_mean, result.params) < 0.1


def test_an_evaluation_reads_the_model_where_it_is(monkeypatch, tmp_path):
  settings = {'metrics.eval_every_steps': 8, 'sync.fragments': 4}
  expected = trial.run(trial.config(**settings))
  monkeypatch.setattr(store.Store, '_is_on_host', False)
  with mock.patch.object(
    store.Store, 'parameters', autospec=True, side_effect=store.Store.parameters
  ) as on_host:
    result = trial.run(trial.config(**settings), tmp_path)
  assert on_host.call_count == 1  # That is the export.
  losses = [
    [row['eval_loss'] for row in x.history['evaluator']]
    for x in (result, expected)
  ]
  assert len(losses[0]) > 4 and losses[0] == pytest.approx(losses[1], rel=1e-5)
  best = (tmp_path / 'best' / 'score.json').read_text()
  assert str(min(losses[0])) in best


def test_a_callback_finds_the_best_model_of_its_own_step(tmp_path):
  kept = {}

  class Callback:
    def on_evaluation(self, step, params, state):
      score = json.loads((tmp_path / 'best' / 'score.json').read_bytes())
      kept[step] = score['global_step']

  config = trial.config(steps=32, **{'metrics.eval_every_steps': 16})
  trial.run(config, tmp_path, callback=Callback())
  assert kept[16] == 16
