"""SIGTERM to the syncer ends its process; only a deliberate stop ends the run."""

import pytest

from diloco_jax.chaos import plan
from diloco_jax.protocol import actions as a
from diloco_jax.protocol import settings
from diloco_jax.protocol.syncer import state as s
from diloco_jax.runtimes.virtual.engine.scenario import Scenario
from diloco_jax.runtimes.virtual.engine.world import World
from diloco_jax.simulation import swarm


def scenario(*times, mode=settings.FREE):
  return Scenario(
    seed=0,
    settings=settings.Settings(
      islands=2, sizes=(4, 4), fingerprint='f', config_hash='c', period=4,
      overlap=1, steps=40, mode=mode, stop=settings.STOP_STEPS,
    ),
    faults=tuple(
      plan.Fault(x, plan.CRASH_SYNCER, plan.SYNCER, 3.0, how=plan.SIGTERM)
      for x in times
    ),
  )  # fmt: skip


def test_a_preemption_that_strands_the_run_is_found(monkeypatch):
  monkeypatch.setattr(s.SyncerState, 'is_preempted', False)
  failure = swarm.run(scenario(10.0)).failure
  assert 'SIGTERM to the syncer has ended the run' in str(failure)


@pytest.mark.integration
@pytest.mark.parametrize('mode', settings.MODES)
@pytest.mark.parametrize('at_s', [0.05, 0.7, 10.0, 10.5, 11.0])
def test_islands_outlive_a_preempted_syncer(mode, at_s):
  preempted = scenario(at_s, at_s + 3.3, at_s + 15.0, mode=mode)
  assert swarm.run(preempted).failure is None
  world = World(preempted)
  first = list(world.islands.values())
  world.run_to_end()
  assert [x.stopped for x in first] == ['finished'] * 2
  lines = world.tape.lines
  assert [x['reason'] for x in lines if x['kind'] == 'finished'] == ['steps']
  assert sum(x['kind'] == 'preempted' for x in lines) >= 2
  assert not any(x['merges_lost'] for x in lines if x['kind'] == 'recovered')


@pytest.mark.parametrize(
  'signals',
  [
    ['interrupted'],
    ['interrupted', 'terminated'],
  ],
)
def test_islands_of_a_stopped_run_do_not_report_that_it_finished(signals):
  world = World(scenario())
  world.run(10.0)
  for reason in signals:
    world.syncer.feed(a.StopRequested(world.syncer.now(), reason))
  world.run_to_end()
  assert world.syncer.state.ending.end_reason == 'interrupted'
  left = [x['reason'] for x in world.tape.lines if x['kind'] == 'left']
  assert left == ['stopped'] * 2
