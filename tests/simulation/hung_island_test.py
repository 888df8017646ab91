"""An island that hangs keeps its lease, and holds up nobody."""

import pytest

from diloco_jax.chaos import plan
from diloco_jax.protocol import settings
from diloco_jax.runtimes.virtual.engine.scenario import Scenario
from diloco_jax.runtimes.virtual.engine.world import World
from diloco_jax.simulation.checks import suite

pytestmark = pytest.mark.integration


def _run(*faults):
  own = settings.Settings(
    islands=4, sizes=(4,) * 4, fingerprint='f', config_hash='c', period=8,
    overlap=2, steps=120, stop=settings.STOP_STEPS,
    adaptive_overlap=True, adaptive_grace=True,
    limits=settings.Limits(lease_s=1800.0),
  )  # fmt: skip
  scenario = Scenario(0, own, faults=faults)
  world = World(scenario, [suite.Checkers(own)])
  world.run_to_end()
  return world, lambda kind: [x for x in world.tape.lines if x['kind'] == kind]


def test_it_delays_no_round_and_not_the_end():
  world, lines = _run(plan.Fault(40.0, plan.NO_PROGRESS, 3, 400.0))
  assert not lines('lapsed') and not lines('pace_warning')
  assert {x['reason'] for x in lines('round_closed') if x['t_s'] > 60} == {
    'all_in'
  }
  assert lines('finished')[0]['t_s'] - lines('draining')[0]['t_s'] < 10
  world.run(500.0)
  assert world.islands[3].stopped == 'finished'


@pytest.mark.parametrize('paused', [[3], [0, 1, 2, 3]])
@pytest.mark.parametrize(('at', 'lasts'), [(40.0, 30.0), (116.0, 10.0)])
def test_a_pause_loses_no_step(paused, at, lasts):
  _, lines = _run(*(plan.Fault(at, plan.NO_PROGRESS, k, lasts) for k in paused))
  assert len(lines('island_total')) == 4
  for x in lines('island_total'):
    assert x['merged_token_params'] == x['trained_token_params']
