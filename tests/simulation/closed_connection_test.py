"""The syncer does not wait out the lease of an island that has hung up."""

import dataclasses

import pytest

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol import settings as settings_lib
from diloco_jax.protocol.syncer import machine
from diloco_jax.protocol.syncer import membership
from diloco_jax.runtimes.virtual.engine.compute import ComputeSettings
from diloco_jax.runtimes.virtual.engine.observer import CheckFailure
from diloco_jax.runtimes.virtual.engine.scenario import Scenario
from diloco_jax.runtimes.virtual.engine.world import World
from diloco_jax.simulation.checks.suite import Checkers

KILL_S = 20.0
LIMITS = settings_lib.Limits()


def running(reconnect_s=1.0, step_s=0.1, **changes):
  settings = settings_lib.Settings(
    islands=2, sizes=(4, 4), fingerprint='f', config_hash='c', period=4,
    overlap=1, steps=4000, reconnect_s=reconnect_s,
  )  # fmt: skip
  settings = dataclasses.replace(settings, **changes)
  scenario = Scenario(0, settings, ComputeSettings(step_s=step_s))
  world = World(scenario, [Checkers(settings)])
  world.run(KILL_S)
  return world


def times(world, kind):
  return [x['t_s'] for x in world.tape.lines if x['kind'] == kind]


@pytest.mark.parametrize(
  ('reconnect_s', 'least_s', 'most_s'),
  [(0.0, LIMITS.lease_s - 1, LIMITS.lease_s + 1), (1.0, 1.0, 2.0)],
)
def test_how_long_lock_step_waits_for_a_dead_island(
  reconnect_s, least_s, most_s
):
  world = running(reconnect_s, mode=settings_lib.LOCK_STEP)
  world.islands[1].die()
  world.run(KILL_S + 20.0)
  merged_s = min(x for x in times(world, 'merge') if x > KILL_S + 0.5)
  assert least_s < merged_s - KILL_S < most_s


def test_the_checker_finds_a_syncer_that_waits(monkeypatch):
  monkeypatch.setattr(membership, 'has_hung_up', lambda *_: False)
  world = running()
  world.islands[1].die()
  with pytest.raises(CheckFailure, match='closed its connection'):
    world.run(KILL_S + 5.0)


def test_an_island_that_reconnects_amid_a_long_step_keeps_its_lease():
  world = running(reconnect_s=3.0, step_s=8.0)
  for connection in list(world.network.connections.values()):
    world.network.end(connection)
  world.run(KILL_S + 30.0)
  assert not times(world, 'lapsed')
  assert max(times(world, 'merge')) > KILL_S


def answers_to_a_newcomer(world):
  """Returns the refusals and admissions of a hello that names no index."""
  hello = m.Hello(
    protocol_version=m.PROTOCOL_VERSION, role=m.ISLAND, island=-1, nonce='new',
    fingerprint='f', config_hash='c', step=0, tokens=0, versions=(), digests=(),
    has_inner_state=False, seeds_state=False,
  )  # fmt: skip
  event = a.Received(world.syncer.now(), 'new', hello)
  _, actions = machine.react(world.syncer.state, event)
  sent = [x.message for x in actions if isinstance(x, a.Send)]
  return [x.reason for x in sent if isinstance(x, m.Refusal)] + [
    x.key for x in actions if isinstance(x, a.WriteTape)
  ]


@pytest.mark.parametrize(
  ('reconnect_s', 'early', 'later'),
  [(0.0, ['full'], ['full']), (1.0, [], ['admitted:1:2'])],
)
def test_a_restart_without_an_index_takes_the_vacant_one(
  reconnect_s, early, later
):
  world = running(reconnect_s)
  assert answers_to_a_newcomer(world) == ['full']
  world.islands[1].die()
  world.run(KILL_S + 0.5)
  assert answers_to_a_newcomer(world) == early
  world.run(KILL_S + 2.0)
  assert answers_to_a_newcomer(world) == later
