"""A rejoining island gets a peer's state even if the event log is slow."""

import pytest

from diloco_jax.protocol import messages as m
from diloco_jax.protocol.settings import Settings
from diloco_jax.runtimes.virtual.engine.compute import ComputeSettings
from diloco_jax.runtimes.virtual.engine.disk import DiskSettings
from diloco_jax.runtimes.virtual.engine.scenario import Scenario
from diloco_jax.runtimes.virtual.engine.world import World
from diloco_jax.simulation.checks.suite import Checkers


def test_the_state_does_not_arrive_before_the_admission():
  settings = Settings(
    islands=2, sizes=(4, 4), fingerprint='f', config_hash='c', period=4,
    overlap=1, steps=400,
  )  # fmt: skip
  scenario = Scenario(0, settings, disk=DiskSettings(tape_s=3.0))
  world = World(scenario, [Checkers(settings)])
  world.run(60.0)
  world.islands[1].die()
  world.launch(1)
  world.run(160.0)
  joined = [x for x in world.tape.lines if x['kind'] == 'joined']
  assert [x['entry'] for x in joined[2:]] == [m.PEER_STATE]


@pytest.mark.parametrize('mode', ['free', 'lock_step'])
def test_an_island_downloads_while_it_compiles_and_nobody_waits(mode):
  settings = Settings(
    islands=2, sizes=(4, 4), fingerprint='f', config_hash='c', period=4,
    overlap=1, steps=400, mode=mode, quorum=0, reconnect_s=1.0,
  )  # fmt: skip
  scenario = Scenario(0, settings, compute=ComputeSettings(prepare_s=50.0))
  world = World(scenario, [Checkers(settings)])
  world.run(60.0)
  world.islands[1].die()
  world.launch(1)
  before = world.syncer.state.merges
  world.run(109.0)
  island = world.islands[1]
  assert all(x.anchor for x in island.state.held) and not island.begun
  assert island.state.has_inner_state
  assert world.syncer.state.merges > before + 15
  world.run(111.0)
  assert island.begun
