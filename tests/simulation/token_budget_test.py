"""Schedules follow a token budget through faults, and the simulator checks it."""

import dataclasses
from unittest import mock

import pytest

from diloco_jax.protocol import settings as settings_lib
from diloco_jax.protocol.island import progress
from diloco_jax.runtimes.virtual.engine import symbolic_backend
from diloco_jax.runtimes.virtual.engine.scenario import Scenario
from diloco_jax.simulation import swarm


def with_budget(scenario):
  """Returns a scenario that its tokens end after about half of its steps."""
  settings = scenario.settings
  tokens = settings.budget * symbolic_backend.TimingIsland.TOKENS // 2
  return dataclasses.replace(
    scenario, settings=dataclasses.replace(settings, token_budget=tokens)
  )


@pytest.mark.parametrize('mode', settings_lib.MODES)
def test_a_schedule_that_only_counts_steps_is_found(mode):
  settings = settings_lib.Settings(
    islands=2, sizes=(4,), fingerprint='f', config_hash='c', period=4, overlap=1,
    steps=60, mode=mode, adopt=settings_lib.OVERWRITE, limits=swarm.LIMITS,
  )  # fmt: skip
  scenario = with_budget(Scenario(seed=0, settings=settings))
  assert swarm.run(scenario).failure is None
  with mock.patch.object(progress, 'advance', return_value=None):
    assert swarm.run(scenario).failure.checker == 'SchedulesFollowTheTokens'


@pytest.mark.integration
@pytest.mark.parametrize('seed', range(8))
def test_random_scenarios_keep_a_budget(seed):
  scenario = with_budget(swarm.draw(seed, default_share=0.0))
  assert swarm.run(scenario).failure is None
