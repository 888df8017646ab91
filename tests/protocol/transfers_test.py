"""Slow transfers are waited for, and silent islands are not."""

import contextlib
import dataclasses
from unittest import mock

from absl.testing import absltest
from absl.testing import parameterized
import pytest

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol import payload_sizes
from diloco_jax.protocol.settings import Limits
from diloco_jax.protocol.settings import Settings
from diloco_jax.protocol.syncer import drain
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.unequal import transfers
from diloco_jax.runtimes.virtual.engine.compute import ComputeSettings
from diloco_jax.runtimes.virtual.engine.network import NetworkSettings
from diloco_jax.runtimes.virtual.engine.scenario import Scenario
from diloco_jax.runtimes.virtual.engine.world import World
from diloco_jax.simulation.checks.suite import Checkers

SIZE = 10**7
WHOLE_S = 24.0  # For one fragment in float32: longer than a lease.
LIMITS = Limits(report_every_s=4.0, tick_s=1.0)


class Run:
  """Three islands with steps of 4 s, and every safety check on."""

  def __init__(self, upload_ratio=0.125, **changes):
    settings = Settings(
      islands=3, sizes=(SIZE,) * 4, fingerprint='f', config_hash='c', period=4,
      overlap=2, steps=1000, adaptive_overlap=True, adaptive_grace=True,
      stop='steps', limits=LIMITS,
    )  # fmt: skip
    settings = dataclasses.replace(settings, **changes)
    network = NetworkSettings(
      bandwidth=SIZE / WHOLE_S,
      queued=True,
      upload_ratio=upload_ratio,
      download_ratio=0.05,
    )
    scenario = Scenario(0, settings, ComputeSettings(step_s=4.0), network)
    self.world = World(scenario, [Checkers(settings)])
    self.now = 0.0

  def until(self, condition):
    while not condition(self.world.syncer.state):
      assert self.now < 3000, 'The run is stuck.'
      self.now += 0.5
      self.world.run(self.now)
    return self

  def lines(self, kind):
    return [x for x in self.world.tape.lines if x['kind'] == kind]

  def final_inputs(self):
    self.until(lambda state: state.phase == s.FINISHED)
    return [len(x['inputs']) for x in self.lines('merge') if x['drain']]


def mute(host, kind):
  """Makes an island drop one kind of message, and go on reporting."""
  send = host.perform[a.Send]
  host.perform[a.Send] = lambda x: isinstance(x.message, kind) or send(x)


def deadlines(follow_transfers):
  """Returns a context in which the syncer may ignore the progress of transfers."""
  if follow_transfers:
    return contextlib.nullcontext()
  return mock.patch.object(transfers, 'on_transferring')


# Otherwise no donor is asked, because its state would take too long on these links.
AWAITS_ANY_STATE = mock.patch.object(payload_sizes, 'STATE_PERIODS', 1000)


class TransfersTest(parameterized.TestCase):
  @parameterized.parameters((False, {a.START}), (True, {a.ANCHOR}))
  def test_recovery_waits_for_slow_anchors(self, follow, sources):
    self.enter_context(deadlines(follow))
    run = Run(islands=1).until(lambda state: state.merges >= 12)
    run.world.crash_syncer()
    run.until(lambda _: run.lines('recovered'))
    self.assertEqual(set(run.lines('recovered')[0]['sources']), sources)

  @parameterized.parameters('dead', 'frozen', 'mute')
  def test_recovery_gives_up_a_holder_after_a_lease(self, how):
    run = Run().until(lambda state: state.merges >= 12)
    run.world.crash_syncer()
    host = run.world.islands[0]
    if how == 'mute':
      mute(host, m.AnchorValue)
    run.until(lambda state: state.recovering and state.recovering.fetching)
    if how != 'mute':
      began = run.now
      run.until(lambda _: run.now > began + WHOLE_S / 2)
      if how == 'dead':
        host.die()
      else:  # Its machine is gone, and the connection has not noticed.
        host.pause(3000.0)
        run.world.network.link(0).cuts['up'] += 1
    began = run.now
    run.until(lambda state: state.recovering.failed)
    self.assertAlmostEqual(run.now - began, LIMITS.lease_s, delta=2.0)
    run.until(lambda _: run.lines('recovered'))
    self.assertEqual(set(run.lines('recovered')[0]['sources']), {a.ANCHOR})

  @parameterized.parameters((False, 'parameters_only'), (True, 'peer_state'))
  @pytest.mark.integration
  def test_a_slow_donor_is_kept(self, follow, entry):
    self.enter_context(AWAITS_ANY_STATE)
    self.enter_context(deadlines(follow))
    run = Run().until(lambda state: state.merges >= 12)
    run.world.islands[1].die()
    run.world.launch(1)
    run.until(lambda _: len(run.lines('joined')) == 4)
    self.assertEqual(run.lines('joined')[-1]['entry'], entry)

  def test_no_donor_is_asked_for_a_state_that_would_take_many_periods(self):
    run = Run().until(lambda state: state.merges >= 12)
    run.world.islands[1].die()
    run.world.launch(1)
    run.until(lambda _: len(run.lines('joined')) == 4)
    self.assertEqual(run.lines('joined')[-1]['entry'], m.PARAMETERS_ONLY)
    self.assertLen(run.lines('moments_skipped'), 1)
    self.assertEmpty(run.lines('donor_asked'))

  def test_a_silent_donor_gets_no_extension(self):
    self.enter_context(AWAITS_ANY_STATE)
    waited_s = []
    for follow in (False, True):
      with deadlines(follow):
        run = Run().until(lambda state: state.merges >= 12)
        for host in run.world.islands.values():
          mute(host, m.Donation)
        run.world.islands[1].die()
        run.world.launch(1)
        run.until(lambda _, run=run: len(run.lines('donor_asked')) == 2)
      first, second = run.lines('donor_asked')
      waited_s.append(second['t_s'] - first['t_s'])
    self.assertLessEqual(waited_s[1], waited_s[0] + LIMITS.tick_s)

  @parameterized.parameters('steps', 'rounds')
  @pytest.mark.integration
  def test_final_merges_wait_for_slow_contributions(self, stop):
    # A contribution takes longer than `drain_timeout_s` and ten steps.
    slow = {'upload_ratio': 3.0, 'steps': 4, 'stop': stop}
    with deadlines(follow_transfers=False), mock.patch.object(drain, 'extend'):
      self.assertLess(sum(Run(**slow).final_inputs()), 12)
    run = Run(**slow)
    run.final_inputs()
    closed = {x['reason'] for x in run.lines('round_closed')[-4:]}
    self.assertLessEqual(closed, {s.ALL_IN, s.EMPTY})
    for piece in run.world.syncer.state.fragments:
      self.assertLen(piece.included, 3)

  def test_a_transfer_that_always_breaks_off_is_given_up(self):
    run = Run().until(lambda state: state.merges >= 12)
    run.world.crash_syncer()
    network = run.world.network

    def break_off():
      for connection in network.of(0):
        network.end(connection)
      run.world.kernel.after(WHOLE_S / 2, break_off)

    break_off()
    run.until(lambda _: run.lines('recovered'))
    self.assertEqual(set(run.lines('recovered')[0]['sources']), {a.ANCHOR})

  def test_resends_to_a_stuck_island_do_not_hold_up_the_end(self):
    run = Run(steps=24, limits=Limits(resend_steps=1.0))
    run.until(lambda state: state.global_step >= 21)
    run.world.islands[1].perform[a.Stage] = lambda _: None
    self.assertContainsSubset(run.final_inputs(), {2, 3})

  def test_a_silent_island_delays_the_final_merges_once(self):
    run = Run(steps=12).until(lambda state: state.phase == s.DRAINING)
    mute(run.world.islands[1], (m.Contribution, m.Declined))
    run.until(lambda state: state.phase == s.FINISHED)
    took_s = run.now - run.lines('draining')[0]['t_s']
    self.assertBetween(took_s / LIMITS.drain_timeout_s, 1, 2)
    for piece in run.world.syncer.state.fragments:
      for index in (0, 2):
        step = run.world.islands[index].step
        self.assertEqual(piece.included[index].step, step)


if __name__ == '__main__':
  absltest.main()
