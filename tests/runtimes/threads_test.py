"""Whole runs in threads: what `diloco_jax.run` gives."""

import contextlib
import itertools
import pathlib
import signal
import subprocess
import sys
import threading
import time

from absl.testing import absltest
import jax
import jax.numpy as jnp
import numpy as np
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax.errors import UserError
from diloco_jax.runs import assembly
from diloco_jax.runtimes.threads import runtime as threads
from diloco_jax.syncer import store

pytestmark = pytest.mark.integration

ROOT = pathlib.Path(__file__).parents[2]


def coming_and_going(running):
  """Stops island 1 on its way, and starts it again."""
  if running.wait_for_step(60):
    running.stop_island(1)
  if running.wait_for_step(120):
    running.start_island(1)


class LineTask:
  """Least squares on a line: three numbers to find, one of them unused."""

  def init(self, key):
    del key
    return {
      'slope': jnp.zeros((2,)),
      'offset': jnp.zeros((1,)),
      'unused': jnp.ones((3,)),
    }, {}

  def loss(self, params, state, batch, key, train):
    del key, train
    predicted = batch['x'] @ params['slope'] + params['offset']
    return jnp.mean((predicted - batch['y']) ** 2), (state, {})

  def batches(self, split, lease):
    seed = 7 if split == 'test' else lease.lane
    rng = np.random.default_rng(seed)
    count = 2 if split == 'test' else 10**9
    for _ in range(count):
      x = rng.normal(size=(8, 2)).astype(np.float32)
      y = x @ np.array([1.0, -2.0], np.float32) + 0.5
      yield {'x': x, 'y': y}


def make_config(**changes):
  config = config_lib.default_config()
  config.islands = 2
  config.steps = 60
  config.sync.fragments = 3
  config.sync.period = 6
  config.sync.quorum = 2
  # Rounds must fit between steps, as they do with real models.
  config.launch.step_floor_ms = 10.0
  config.inner.lr = 0.1
  config.inner.warmup_steps = 1
  config.inner.weight_decay = 0.0
  config.metrics.eval_every_s = 0.0
  config.metrics.tensorboard = False
  for path, value in changes.items():
    config.update_from_flattened_dict({path.replace('__', '.'): value})
  return config


def test_fast_steps_do_not_outrun_the_merges(monkeypatch):
  merge = store.Store.merge

  def slow_merge(*args, **kwargs):
    time.sleep(0.15)
    return merge(*args, **kwargs)

  monkeypatch.setattr(store.Store, 'merge', slow_merge)
  config = make_config(steps=240, sync__period=24, launch__step_floor_ms=0.0)
  summary = diloco_jax.run(LineTask(), config, 'threads').summary
  assert summary['effective_h'] < 1.5 * 24


class MeetingTask(LineTask):
  """Notes whether two islands are ever at their first batch together."""

  def __init__(self):
    self.met = False
    self._barrier = threading.Barrier(2)
    self._seen = threading.local()

  def batches(self, split, lease):
    if split == 'train' and not hasattr(self._seen, 'first'):
      self._seen.first = True  # the one that the step is compiled for
      with contextlib.suppress(threading.BrokenBarrierError):
        self._barrier.wait(0.5)
        self.met = True
    return super().batches(split, lease)


class CompilingTest(absltest.TestCase):
  def test_islands_compile_one_after_the_other(self):
    task = MeetingTask()
    diloco_jax.run(task, make_config(steps=6), runtime='threads')
    self.assertFalse(task.met)


class FailingTask(LineTask):
  """Its loss is no number from a batch on, and its held-out set is empty."""

  def __init__(self, good_batches):
    self.good_batches = good_batches

  def batches(self, split, lease):
    if split == 'test':
      return
    for number, batch in enumerate(super().batches(split, lease)):
      if number >= self.good_batches:
        batch['y'] = batch['y'] * np.float32(np.nan)
      yield batch


class FailingTest(absltest.TestCase):
  def test_islands_that_never_get_better_end_the_run(self):
    config = make_config(launch__restart__tries_max=1)
    config.launch.restart.backoff_first_s = 0.01
    with self.assertRaisesRegex(threads.DesertedError, 'not finite'):
      diloco_jax.run(FailingTask(5), config, runtime='threads')

  def test_a_figure_that_is_missing_costs_no_model(self):
    result = diloco_jax.run(FailingTask(10**9), make_config(), 'threads')
    self.assertEqual(result.summary['status'], 'ok')
    self.assertIsNone(result.summary['eval_loss'])
    self.assertGreater(np.abs(result.params['slope']).max(), 0.5)

  def test_a_folder_holds_one_run(self):
    folder = pathlib.Path(self.create_tempdir().full_path) / 'run'
    for runtime in ('threads', 'virtual'):
      with self.subTest(runtime):
        diloco_jax.run(
          LineTask(), make_config(steps=6), runtime, folder / runtime
        )
        before = (folder / runtime / 'config.json').read_bytes()
        with self.assertRaisesRegex(
          UserError, 'of another (run|configuration)'
        ):
          diloco_jax.run(
            LineTask(), make_config(steps=12, seed=7), runtime, folder / runtime
          )
        after = (folder / runtime / 'config.json').read_bytes()
        self.assertEqual(before, after)


class WaitingTask(LineTask):
  """Island 1 gets no batch for a while."""

  def __init__(self):
    self.stuck, self.free = threading.Event(), threading.Event()

  def batches(self, split, lease):
    for number, batch in enumerate(super().batches(split, lease)):
      if split == 'train' and lease.lane == 1 and number == 5:
        self.stuck.set()
        self.free.wait(60)
      yield batch


class LockStepTest(absltest.TestCase):
  def test_who_waits_for_others_can_be_told_to_leave(self):
    task = WaitingTask()
    left = []

    def stop(running):
      task.stuck.wait(60)
      running.stop_island(0, 'terminated')
      for _ in range(300):
        if 0 in running.outcomes:
          left.append(running.outcomes[0].reason)
          break
        time.sleep(0.1)
      task.free.set()

    config = make_config(preset='diloco', steps=12)
    diloco_jax.run(task, config, 'threads', during=stop)
    self.assertEqual(left, ['terminated'])


class ComingAndGoingTest(absltest.TestCase):
  def test_an_island_that_stops_is_not_missed_and_comes_back(self):
    result = diloco_jax.run(
      LineTask(),
      make_config(steps=500, sync__quorum=1, launch__step_floor_ms=30.0),
      runtime='threads',
      during=coming_and_going,
    )
    joined = [
      (x['island'], x['incarnation'])
      for x in result.tape
      if x['kind'] == 'joined' and x['island'] == 1
    ]
    self.assertEqual(joined, [(1, 1), (1, 2)])
    (fault,) = result.summary['faults']
    self.assertEqual((fault['kind'], fault['target']), ('death', 'island_1'))
    self.assertIsNotNone(fault['first_merge_s'])
    away = [
      x
      for x in result.tape
      if x['kind'] == 'merge'
      and fault['t_s'] < x['t_s'] < fault['t_s'] + fault['back_s']
    ]
    self.assertNotEmpty(away)

  def test_one_that_comes_back_when_all_is_over_ends(self):
    gone = threading.Event()

    def late(running):
      running.wait_for_step(20)
      running.stop_island(1)
      while not running.is_over:
        if running.wait_for_step(60):
          gone.set()
          break
      # The syncer is ending or has ended.
      running.start_island(1)

    result = diloco_jax.run(
      LineTask(),
      make_config(steps=60, sync__quorum=1),
      runtime='threads',
      during=late,
    )
    self.assertTrue(gone.is_set())
    self.assertEqual(result.summary['status'], 'ok')

  def test_virtual_time_has_no_beside(self):
    with self.assertRaisesRegex(ValueError, 'during'):
      diloco_jax.run(
        LineTask(), make_config(), runtime='virtual', during=coming_and_going
      )


class RunTest(absltest.TestCase):
  @classmethod
  def setUpClass(cls):
    super().setUpClass()
    # The merges have to keep up with the steps on a busy machine too.
    config = make_config(launch__step_floor_ms=50.0)
    cls.result = diloco_jax.run(LineTask(), config, runtime='threads')

  def test_it_learns(self):
    np.testing.assert_allclose(
      self.result.params['slope'], [1.0, -2.0], atol=0.05
    )
    self.assertLess(self.result.summary['eval_loss'], 0.01)

  def test_the_summary_accounts_for_every_token(self):
    summary = self.result.summary
    self.assertEqual(summary['status'], 'ok')
    self.assertGreaterEqual(summary['inner_steps_total'], 2 * 60)
    self.assertEqual(summary['tokens_pending'], 0)
    self.assertAlmostEqual(
      summary['tokens_trained'],
      summary['tokens_merged']
      + summary['tokens_lost']
      + summary['tokens_pending'],
      delta=1,
    )
    self.assertEqual(summary['tokens_lost'], 0)  # rebase loses none

  def test_a_run_that_stops_by_rounds_makes_all_of_them(self):
    config = make_config(sync__stop='rounds')
    result = diloco_jax.run(LineTask(), config, runtime='threads')
    self.assertGreaterEqual(result.summary['merges'], 30)

  def test_every_round_closed_with_a_reason(self):
    closed = [x for x in self.result.tape if x['kind'] == 'round_closed']
    merges = [x for x in self.result.tape if x['kind'] == 'merge']
    self.assertLen(closed, len(merges) + sum(
      x['reason'] == 'empty' for x in closed))  # fmt: skip
    for line in closed:
      named = {island for island, _ in line['left_out']}
      self.assertLen(named, line['members'] - line['contributed'])

  def test_the_parameters_are_those_of_the_last_merges(self):
    last = {}
    for line in self.result.tape:
      if line['kind'] == 'merge':
        last[line['fragment']] = line['digest_f32']
    self.assertLen(last, 3)
    finished = [x for x in self.result.tape if x['kind'] == 'finished']
    self.assertEqual(
      finished[-1]['params_digest'], self.result.summary['params_digest']
    )

  def test_history_has_a_row_for_at_least_every_ten_steps(self):
    for name in ('island_0', 'island_1'):
      rows = self.result.history[name]
      steps = [0, *(row['step'] for row in rows if row['steps'])]
      gaps = [b - a for a, b in itertools.pairwise(steps)]
      self.assertLessEqual(max(gaps), 10)


class InterruptingTask(LineTask):
  """Presses Ctrl-C once, where the first island is about to compile."""

  pressed = False

  def batches(self, split, lease):
    is_island = threading.current_thread() is not threading.main_thread()
    if is_island and not self.pressed:
      self.pressed = True
      signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
    return super().batches(split, lease)


INTERRUPTED = """
import faulthandler
import signal
import threading
import diloco_jax
from tests.runtimes import threads_test
signal.signal(signal.SIGINT, signal.default_int_handler)
faulthandler.dump_traceback_later(60, exit=True)
try:
  diloco_jax.run(threads_test.InterruptingTask(), threads_test.make_config(), 'threads')
except KeyboardInterrupt:
  print('interrupted,', threading.active_count(), 'thread left')
"""


class InterruptTest(absltest.TestCase):
  def test_islands_that_have_not_joined_yet_end_too(self):
    """Python would wait for threads that are left, for ever."""
    done = subprocess.run(
      [sys.executable, '-c', INTERRUPTED], cwd=ROOT, capture_output=True,
      text=True, check=True, timeout=120,
    )  # fmt: skip
    self.assertIn('interrupted, 1 thread left', done.stdout)


class DeviceTest(absltest.TestCase):
  def test_islands_share_a_device_where_there_are_too_few(self):
    parts = assembly.device_parts(jax.local_device_count() + 1)
    self.assertEqual({len(part) for part in parts}, {1})


if __name__ == '__main__':
  absltest.main()
