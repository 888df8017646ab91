"""The period, the merges and the budget hold when rounds take several steps."""

import dataclasses
import itertools
import statistics
from unittest import mock

from absl.testing import absltest
from absl.testing import parameterized

from diloco_jax.chaos import plan
from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.settings import Limits
from diloco_jax.protocol.settings import Settings
from diloco_jax.protocol.syncer import machine as syncer
from diloco_jax.protocol.syncer import rounds
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer import tape_reader
from diloco_jax.runtimes.virtual.engine.compute import ComputeSettings
from diloco_jax.runtimes.virtual.engine.disk import DiskSettings
from diloco_jax.runtimes.virtual.engine.network import NetworkSettings
from diloco_jax.runtimes.virtual.engine.observer import Observer
from diloco_jax.runtimes.virtual.engine.scenario import Scenario
from diloco_jax.runtimes.virtual.engine.world import World
from diloco_jax.simulation import swarm
from diloco_jax.simulation.checks.suite import Checkers
from tests.telemetry import whole_runs

FIXED = {'adaptive_overlap': False, 'adaptive_grace': False, 'stop': 'rounds'}
# A large model on a busy host: a round takes three to eight steps.
BUSY = ComputeSettings(
  step_s=0.75, step_cv=0.25, encode_s=1.5, stage_s=0.5, merge_s=1.5
)
KILL = plan.Fault(17.0, plan.CRASH_ISLAND, 1, 15.0, 0, 'empty')


def scenario(fragments=12, compute=None, *, world=(), **changes):
  """Returns 48 steps of two islands with the default preset's settings."""
  settings = Settings(
    islands=2, sizes=(1,) * fragments, fingerprint='f', config_hash='c',
    period=24, overlap=2, steps=48, grace_steps_min=1.25, grace_steps_max=1.25,
    adaptive_overlap=True, adaptive_grace=True, stop='steps',
  )  # fmt: skip
  return Scenario(
    settings=dataclasses.replace(settings, **changes),
    compute=compute or ComputeSettings(),
    **{'seed': 0, **dict(world)},
  )


class Run(Observer):
  """A simulated run with every checker on."""

  def __init__(self, drawn):
    self.now = 0.0
    self.steps = 0
    self.in_flight = []
    self.saves = {'syncer': [], 'island/0': []}
    self.world = World(drawn, [self, Checkers(drawn.settings)])

  def on_react(self, world, who, life, old, event, new, actions):
    if who == 'syncer':
      self.in_flight.append(len(new.rounds))
    else:
      self.steps += new.boundary - old.boundary
    if isinstance(event, (a.SnapshotSaved, a.CheckpointSaved)):
      self.saves.get(who, []).append(world.kernel.now)

  def until(self, condition):
    while not condition(self.world.syncer.state):
      assert self.now < 2000, 'The run is stuck.'
      self.now += 0.05
      self.world.run(self.now)
    return self

  def finish(self):
    return self.until(lambda state: state.phase == s.FINISHED)

  def lines(self, kind):
    return [x for x in self.world.tape.lines if x['kind'] == kind]

  @property
  def period(self):
    return whole_runs.effective_h(self.world.tape.lines)

  def contributions(self, outside=(0.0, 0.0)):
    return statistics.fmean(
      len(x['inputs'])
      for x in self.lines('merge')
      if not x['drain'] and not outside[0] < x['t_s'] < outside[1]
    )


class PeriodTest(parameterized.TestCase):
  def test_two_steps_dispatched_ahead(self):
    ahead = ComputeSettings(ahead=2)
    fixed = Run(scenario(8, ahead, period=8, **FIXED)).finish()
    self.assertAlmostEqual(fixed.period, 12, delta=0.1)
    self.assertGreater(fixed.steps, 2 * 90)
    run = Run(scenario(8, ahead, period=8)).finish()
    self.assertAlmostEqual(run.period, 8, delta=0.1)
    self.assertBetween(run.steps, 2 * 48, 2 * 49)
    self.assertEmpty(run.lines('pace_warning'))

  @parameterized.parameters(range(4))
  def test_slow_rounds_and_a_kill(self, seed):
    world = {'seed': seed, 'jitter': True, 'faults': (KILL,)}
    away = (KILL.at, KILL.at + KILL.lasts + 10)
    fixed = Run(scenario(12, BUSY, world=world, **FIXED)).finish()
    self.assertGreater(fixed.period, 30)
    self.assertGreater(fixed.steps / 96, 1.8)
    self.assertLess(fixed.contributions(away), 1.8)
    run = Run(scenario(12, BUSY, world=world)).finish()
    self.assertBetween(run.period, 20, 27)
    self.assertBetween(run.steps / 96, 1.0, 1.15)
    self.assertGreater(run.contributions(away), fixed.contributions(away))
    # With rule 16, no round waits for an island while noise makes it seem slow.
    waiting = Run(scenario(12, BUSY, world=world, adopt='overwrite')).finish()
    self.assertGreaterEqual(waiting.contributions(away), 1.9)

  def test_a_latency_of_several_steps(self):
    world = {'network': NetworkSettings(latency_s=4.0)}
    run = Run(scenario(24, world=world, steps=144)).finish()
    self.assertBetween(run.period, 23, 26)

  def test_fast_rounds_do_not_pile_up(self):
    self.assertLessEqual(max(Run(scenario(24)).finish().in_flight), 2)

  def test_a_saturated_worker_gets_few_rounds_and_a_warning(self):
    compute = ComputeSettings(encode_s=2.0, stage_s=1.0, one_worker=True)
    run = Run(scenario(24, compute, steps=200)).finish()
    self.assertLessEqual(max(run.in_flight[len(run.in_flight) // 2 :]), 8)
    (warning,) = run.lines('pace_warning')
    self.assertIsNone(warning['overlap_that_would_do'])

  def test_only_rounds_that_stretch_the_period_are_late(self):
    def late_share(compute):
      with mock.patch.object(rounds, '_open', wraps=rounds._open) as opened:
        Run(scenario(24, compute, steps=200)).finish()
      return statistics.fmean(x.args[1].is_late for x in opened.call_args_list)

    saturated = ComputeSettings(encode_s=2.0, stage_s=1.0, one_worker=True)
    self.assertGreater(late_share(saturated), 0.5)
    self.assertEqual(late_share(None), 0)

  def test_a_fixed_overlap_is_kept(self):
    run = Run(scenario(12, BUSY, adaptive_overlap=False)).finish()
    self.assertEqual(max(run.in_flight), 2)


class GraceTest(absltest.TestCase):
  def test_gamma_decides_whether_a_slow_island_is_waited_for(self):
    compute = ComputeSettings(speeds=(1.0, 1.0, 0.2))
    # Rule 16 would let no round wait for that island, if it rebased.
    shared = {'islands': 3, 'adopt': 'overwrite'}
    none, usual = (
      Run(scenario(12, compute, grace_gamma=x, **shared)).finish()
      for x in (0.0, 0.8)
    )
    self.assertLess(none.contributions(), 2.7)
    self.assertGreater(usual.contributions(), 2.9)

  def test_a_stalled_island_delays_merges_by_a_few_steps(self):
    stall = plan.Fault(20.0, plan.NO_PROGRESS, 1, 40.0, 0, '')
    run = Run(scenario(world={'faults': (stall,)}, steps=96)).finish()
    self.assertLess(max(x['duration_s'] for x in run.lines('round_closed')), 9)
    self.assertBetween(run.period, 22, 26)


class BudgetTest(parameterized.TestCase):
  def assertBudgetIsMerged(self, run, over=0):
    """Checks the steps up to each incarnation's newest surviving merge."""
    settings = run.world.settings
    memory = tape_reader.read_tape(settings, run.world.tape.lines)
    # This is what a syncer knows that starts from the tape alone.
    state, _ = syncer.begin(
      syncer.initial(settings, incarnation=99, memory=memory), 0.0
    )
    most = settings.budget + (over or settings.lanes + 1)
    self.assertBetween(state.steps.steps_made, settings.budget, most)
    self.assertEqual(
      state.steps.steps_made, run.world.syncer.state.steps.steps_made
    )
    self.assertEqual(state.global_step, settings.steps)

  def test_every_step_is_in_every_fragment(self):
    run = Run(scenario(12, BUSY)).finish()
    self.assertBudgetIsMerged(run)
    for total in run.lines('island_total'):
      self.assertEqual(
        total['merged_token_params'], total['trained_token_params']
      )

  def test_a_survivor_makes_up_the_steps_of_a_dead_island(self):
    run = Run(scenario(12, BUSY)).until(lambda state: state.global_step >= 20)
    run.world.islands[1].die()
    self.assertBudgetIsMerged(run.finish())
    self.assertGreater(run.world.islands[0].step, 76)

  def test_an_island_that_never_joins(self):
    never = plan.Fault(0.0, plan.JOIN_LATE, 1, 1e6, 0, '')
    limits = Limits(start_timeout_s=5.0)
    run = Run(scenario(world={'faults': (never,)}, limits=limits)).finish()
    self.assertBudgetIsMerged(run)

  def test_an_extra_island_shares_the_budget(self):
    run = Run(scenario(islands_max=3)).until(
      lambda state: state.first_start.started
    )
    run.world.launch(2)
    self.assertBudgetIsMerged(run.finish())
    self.assertLess(run.world.islands[0].step, 36)

  def test_steps_lost_during_the_drain_are_made_up(self):
    run = Run(scenario(12, BUSY)).until(
      lambda state: state.steps.steps_made >= 95
    )
    run.world.islands[1].pause(1e6)
    self.assertBudgetIsMerged(run.finish())
    self.assertLen(run.lines('reopened'), 1)

  @parameterized.parameters(20, 46, 48)
  def test_a_restart_of_the_syncer(self, global_step):
    run = Run(scenario(12, BUSY))
    run.until(lambda state: state.global_step >= global_step)
    run.world.crash_syncer()
    # Without a syncer, each island may do all that it knows to be left.
    self.assertBudgetIsMerged(run.finish(), over=12)
    self.assertEqual(run.steps, run.world.syncer.state.steps.steps_made)

  def test_a_single_island_stops_exactly(self):
    world = {'network': NetworkSettings(latency_s=3.0)}
    self.assertEqual(Run(scenario(world=world, islands=1)).finish().steps, 48)

  def test_merges_lost_with_everyone_are_trained_again(self):
    run = Run(scenario()).until(lambda state: state.global_step >= 30)
    for host in list(run.world.islands.values()):
      run.world.crash_island(host)
    run.world.crash_syncer()
    self.assertBudgetIsMerged(run.finish())
    self.assertGreater(run.lines('recovered')[0]['merges_lost'], 10)
    self.assertBetween(run.steps, 60 + 96, 60 + 100)

  def test_lock_step_counts_a_short_last_period(self):
    changes = {**FIXED, 'stop': 'steps', 'mode': 'lock_step', 'overlap': 0}
    run = Run(scenario(1, steps=40, **changes)).finish()
    self.assertEqual(run.steps, 80)
    self.assertEqual(run.lines('finished')[0]['global_step'], 40)

  def test_the_token_budget_still_ends_a_run(self):
    whole = Run(scenario()).finish().world.syncer.state.tokens_merged
    run = Run(scenario(token_budget=whole // 4)).finish()
    self.assertEqual(run.lines('finished')[0]['reason'], 'token_budget')
    self.assertLess(run.steps, 60)

  def test_loops_of_exactly_the_steps_lose_nothing(self):
    compute = ComputeSettings(ahead=2, speeds=(0.6,))
    run = Run(scenario(12, compute, world={'loop_steps': 48})).finish()
    self.assertEqual(run.steps, 96)
    self.assertBudgetIsMerged(run)
    for total in run.lines('island_total'):
      self.assertEqual(total['pending_token_params'], 0)

  def test_a_drain_longer_than_every_timeout_keeps_leases_and_work(self):
    slow = ComputeSettings(merge_s=40.0)
    run = Run(scenario(12, slow, overlap=1, adaptive_overlap=False)).finish()
    self.assertEmpty(run.lines('lapsed'))
    self.assertLen([x for x in run.lines('merge') if x['drain']], 12)

  def test_the_wait_ends_if_the_syncer_never_returns(self):
    run = Run(scenario(12, BUSY, limits=Limits(alone_s=30.0)))
    run.until(lambda state: state.phase == s.DRAINING)
    run.until(lambda state: state.islands[0].report.state == m.WAITING)
    run.world.striker.outage_s = lambda: 1e6
    run.world.crash_syncer()
    run.world.run(run.now + 60)
    self.assertTrue(run.world.islands[0].stopped)


class CheckpointShareTest(parameterized.TestCase):
  @parameterized.parameters((0.0, 2.0, 5.0), (0.05, 2.0, 40.0), (0.05, 0.1, 5))
  def test_the_interval(self, share, took_s, interval_s):
    limits = Limits(checkpoint_every_s=5.0, snapshot_every_s=5.0)
    world = {'disk': DiskSettings(snapshot_s=took_s, checkpoint_s=took_s)}
    run = Run(
      scenario(world=world, steps=130, limits=limits, checkpoint_share=share)
    ).finish()
    for times in run.saves.values():
      gap_s = statistics.median(b - a for a, b in itertools.pairwise(times))
      self.assertBetween(gap_s, interval_s - 0.01, interval_s + took_s + 1.01)


class SwarmTest(absltest.TestCase):
  def test_fixed_and_adaptive_settings_are_drawn(self):
    drawn = [swarm.draw(seed) for seed in range(60)]
    free = [x for x in drawn if x.settings.mode == 'free']
    for name in ('adaptive_overlap', 'adaptive_grace', 'stops_by_steps'):
      self.assertEqual({getattr(x.settings, name) for x in free}, {False, True})
    self.assertEqual({x.compute.ahead for x in drawn}, {0, 2})


if __name__ == '__main__':
  absltest.main()
