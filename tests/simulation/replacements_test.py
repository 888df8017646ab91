"""Lost islands are replaced without repeating samples or delaying the others."""

from unittest import mock

import pytest

from diloco_jax.chaos import plan
from diloco_jax.protocol import messages as m
from diloco_jax.protocol import settings as settings_lib
from diloco_jax.protocol.syncer.data import epochs
from diloco_jax.protocol.syncer.data import samples
from diloco_jax.runtimes.virtual.engine.scenario import Scenario
from diloco_jax.runtimes.virtual.engine.world import World
from diloco_jax.simulation import swarm
from tests.simulation.catch_up_test import lines

pytestmark = pytest.mark.integration
LOST = plan.Fault(30.0, plan.CRASH_ISLAND, 1, how='never')
SPARE = plan.Fault(0.0, plan.JOIN_LATE, 2, lasts=60.0)


def scenario(*faults, borrows=True, data=(), abandon_s=120.0, **settings):
  defaults = dict(islands=2, steps=160)
  return Scenario(
    seed=0,
    settings=settings_lib.Settings(
      sizes=(4, 4),
      fingerprint='f',
      config_hash='c',
      period=4,
      overlap=2,
      stop=settings_lib.STOP_STEPS,
      limits=settings_lib.Limits(abandon_s=abandon_s, tick_s=1.0),
      **defaults | settings,
    ),
    faults=faults,
    borrows=borrows,
    data=data,
  )


def finished(drawn):
  world = World(drawn)
  world.run_to_end()
  assert world.finished
  return world


@pytest.mark.parametrize('borrows', [False, True])
@pytest.mark.parametrize('abandon_s', [1.0, 120.0])
def test_a_spare_index_continues_the_shard_of_a_lost_island(borrows, abandon_s):
  faults = (
    LOST,
    SPARE,
    plan.Fault(90.0, plan.CRASH_SYNCER, plan.SYNCER, 2.0),
    plan.Fault(130.0, plan.CRASH_ISLAND, 2, 2.0, how='empty'),
  )
  shared = dict(spare=2, borrows=borrows, abandon_s=abandon_s)
  if (
    abandon_s > 1 or not borrows
  ):  # Otherwise the shard is free before it is needed.
    with mock.patch.object(samples, 'free_a_shard'):
      failure = swarm.run(scenario(*faults, **shared)).failure
    assert failure.checker == 'SamplesEnterOnce'
  assert swarm.run(scenario(*faults, **shared)).failure is None


@pytest.mark.parametrize('borrows', [False, True])
@pytest.mark.parametrize('abandon_s', [1.0, 120.0])
@pytest.mark.parametrize('kind', [plan.PARTITION, plan.CRASH_ISLAND])
def test_a_replaced_island_that_returns_still_trains(kind, borrows, abandon_s):
  away = plan.Fault(30.0, kind, 1, 50.0)
  world = finished(
    scenario(away, SPARE, spare=1, borrows=borrows, abandon_s=abandon_s)
  )
  merged = {y[0] for x in lines(world, 'merge', 100.0) for y in x['inputs']}
  assert merged == {0, 1, 2}
  assert [x['island'] for x in lines(world, 'shard_shared')] == [1]


def sites(*rows):
  data = tuple(m.DataSet(f'd{k}', x, True) for k, x in enumerate(rows))
  return dict(islands=len(rows), data=data, epochs=1.0, abandon_s=10.0)


def test_a_lost_large_site_does_not_delay_another():
  def seconds():
    world = finished(scenario(LOST, **sites(400, 400, 80)))
    return lines(world, 'exported')[0]['t_s']

  with mock.patch.object(epochs, '_waits_for', return_value=False):
    without_waiting_s = seconds()
  with mock.patch.object(epochs, '_has_peer', return_value=False):
    always_waiting_s = seconds()
  assert seconds() <= 1.1 * without_waiting_s < always_waiting_s


@pytest.mark.parametrize(
  ('rows', 'quorum', 'named'),
  [
    ((400, 400, 40), 0, [2]),
    ((400, 400, 40), 3, [2]),
    ((400, 400, 40), 2, []),
    ((400, 400, 40), 1, []),
    ((400, 380, 360), 0, []),
  ],
)
def test_only_a_quorum_that_needs_an_idle_site_warns(rows, quorum, named):
  world = finished(scenario(quorum=quorum, **sites(*rows)))
  assert [x['island'] for x in lines(world, 'island_warning')] == named
