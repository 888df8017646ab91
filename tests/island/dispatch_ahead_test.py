"""The real hook on a mock device that runs what is dispatched in order."""

import pathlib
import threading
import time
from unittest import mock

from absl.testing import absltest
import jax
import jax.numpy as jnp
import numpy as np
import pytest

from diloco_jax.host.clock import RealClock
from diloco_jax.island import hook
from diloco_jax.island import inflight
from diloco_jax.protocol.settings import Settings
from diloco_jax.roles import client
from diloco_jax.roles.syncer import Syncer
from diloco_jax.runs import assembly
from diloco_jax.runs.directory import discovery
from diloco_jax.telemetry.event_log import tape as tape_lib
from diloco_jax.transport import inprocess
from tests import run_folder
from tests.equivalence import toy
from tests.telemetry import whole_runs

STEPS, PERIOD, AHEAD = 28, 7, 2
DEADLINE_S = 30.0

move = jax.jit(lambda tree: jax.tree.map(lambda x: x + 0.25, tree))


class Device:
  """Finishes a step only when the host waits for it, so no time is involved.

  A capture is encoded only once its step has finished. Before a step finishes,
  the exchange does everything that does not depend on that step, as it would
  beside a long step.
  """

  def __init__(self, island, syncer):
    self._island, self._syncer = island, syncer
    self._finished = 0
    self._changed = threading.Condition()
    self._captured_at = {}
    self._awaited = 0  # The step that the island's only worker waits for.
    fragments = island._fragments
    self._capture, self._delta = fragments.capture, fragments.delta
    fragments.capture, fragments.delta = self.capture, self.delta

  def mark(self, step, tokens, scalar, is_loss):
    del scalar, is_loss
    pending = mock.Mock(
      is_ready=lambda: self._finished >= step,
      block_until_ready=lambda: self._finish(step),
    )
    return inflight.Mark(step, tokens, pending, False)

  def capture(self, params, fragment, capture):
    self._captured_at[capture] = self._island._step
    return self._capture(params, fragment, capture)

  def delta(self, capture):
    with self._changed:
      step = self._awaited = self._captured_at[capture]
      assert self._changed.wait_for(lambda: self._finished >= step, DEADLINE_S)
    return self._delta(capture)

  def _finish(self, step):
    with self._changed:
      deadline = time.monotonic() + DEADLINE_S
      while not self._is_quiet():
        assert time.monotonic() < deadline, self._syncer.state.rounds
        self._changed.wait(0.002)
      self._finished = step
      self._changed.notify_all()

  def _is_quiet(self):
    state, own = self._syncer.state, self._island._loop.state
    known = state.islands[0]
    if state.phase != 'open':
      return own.draining or not state.settings.stops_by_steps
    if known.report.seq < own.seq:
      return False
    rounds = {x.fragment: x for x in state.rounds.values()}
    for p, held in enumerate(own.held):
      blocked = self._awaited > self._finished
      has_it = held.incoming is not None and (held.incoming.staged or blocked)
      newest = held.incoming.version if has_it else held.anchor
      if newest != state.fragments[p].version:
        return False
      if p in rounds and rounds[p].members[0].status != 'pending':
        capture = held.capture
        unfinished_capture = capture and capture.due > self._finished
        if not (held.pull or unfinished_capture):
          return False
    return True


class DispatchAheadTest(absltest.TestCase):
  def start(self, **sync):
    task = toy.ToyTask()
    sync = {'fragments': PERIOD, 'period': PERIOD, **sync}
    run = toy.configured('decoupled_diloco', islands=1, steps=STEPS, sync=sync)
    self.folder = pathlib.Path(self.create_tempdir().full_path)
    planned = assembly.layout(run, assembly.param_shapes(task, run.seed))
    run_folder.make(planned.run, self.folder)
    clock = RealClock(discovery.started_wall_s(self.folder))
    hub = inprocess.Hub(token='token')
    self.syncer = Syncer(
      planned, task, workdir=self.folder, endpoint=hub.server(), clock=clock
    )
    self.thread = threading.Thread(target=self.syncer.run)
    self.thread.start()
    self.addCleanup(self.thread.join)
    self.addCleanup(self.syncer.stop, 'interrupted')
    self.first = assembly.start_params(task, run.seed)
    params = jax.tree.map(jnp.asarray, self.first)
    self.enter_context(mock.patch.object(hook, 'ahead_max', return_value=AHEAD))
    island = client.new_island(
      planned, hub.connect(hub.token), params, put=jax.device_put,
      shardings=jax.tree.map(lambda x: x.sharding, params), index=0,
      clock=clock,
    )  # fmt: skip
    island.warm_up(params)
    client.join(island, DEADLINE_S)
    device = Device(island, self.syncer)
    self.enter_context(mock.patch.object(hook, 'Mark', device.mark))
    return island

  def train(self, island):
    """Returns the number of inner steps and the effective period."""
    steps = 0
    while not island.should_stop:
      island.step(move(island.params), tokens=1)
      steps += 1
    self.thread.join()
    tape = tape_lib.read_tape(self.folder / 'tape' / 'syncer.jsonl')
    return steps, whole_runs.effective_h(tape)

  def assertMerged(self, steps):
    final = self.syncer.final_parameters()
    jax.tree.map(
      lambda x, y: np.testing.assert_allclose(x - y, 0.25 * steps, atol=1e-4),
      final,
      self.first,
    )

  @pytest.mark.integration
  def test_a_fixed_overlap_keeps_the_period(self):
    _, period = self.train(self.start(overlap=2))
    self.assertLessEqual(period, 1.125 * PERIOD)

  @pytest.mark.integration
  def test_a_host_that_runs_further_ahead_stretches_the_period(self):
    self.enter_context(
      mock.patch.object(Settings, 'steps_ahead', lambda _, most: most)
    )
    steps, period = self.train(self.start(overlap=2, stop='rounds'))
    self.assertGreater(steps, 1.4 * STEPS)
    self.assertGreater(period, 1.4 * PERIOD)

  def test_the_defaults_keep_the_period_and_the_budget(self):
    steps, period = self.train(self.start())
    self.assertEqual(steps, STEPS)
    self.assertLessEqual(period, 1.125 * PERIOD)
    self.assertMerged(steps)

  def test_a_loop_of_a_fixed_length_loses_nothing_by_closing(self):
    island = self.start()
    for _ in range(STEPS):
      params = island.step(move(island.params), tokens=1)
    island.close()
    self.thread.join()
    self.assertMerged(STEPS)
    self.assertEqual(self.syncer.state.ending.end_reason, 'steps')
    self.assertFalse(any(x.is_deleted() for x in jax.tree.leaves(params)))


if __name__ == '__main__':
  absltest.main()
