"""The guard holds through faults, and the simulator notices if it does not."""

import dataclasses
from unittest import mock

import pytest

from diloco_jax.chaos import plan
from diloco_jax.protocol import settings as settings_lib
from diloco_jax.protocol.syncer.guard import consensus
from diloco_jax.protocol.syncer.guard import outliers
from diloco_jax.protocol.syncer.guard import references
from diloco_jax.protocol.syncer.guard import steadiness
from diloco_jax.runtimes.virtual.engine.compute import ComputeSettings
from diloco_jax.runtimes.virtual.engine.scenario import Scenario
from diloco_jax.simulation import swarm

LOST_ISLAND = plan.Fault(6.0, plan.CRASH_ISLAND, 1, how='never')
RESTART = plan.Fault(58.0, plan.CRASH_SYNCER, plan.SYNCER, lasts=2.0)
OUTLIER = plan.Fault(60.0, plan.BAD_CONTRIBUTION, 0, 30.0, 1, 'outlier')


def failure(mode, *faults, growth=1.0, steps=100, islands=6, **compute):
  settings = settings_lib.Settings(
    islands=islands, sizes=(4,), fingerprint='f', config_hash='c', period=4, overlap=0,
    steps=steps, mode=mode, limits=swarm.LIMITS,
  )  # fmt: skip
  if mode != settings_lib.EACH:
    settings = dataclasses.replace(settings, overlap=1)
  compute = ComputeSettings(norm_growth=growth, **compute)
  scenario = Scenario(seed=0, settings=settings, compute=compute, faults=faults)
  found = swarm.run(scenario).failure
  return found and found.checker


def test_an_inflated_peak_of_a_lost_island_is_found():
  with mock.patch.object(references, 'typical_growth', return_value=1.3**5):
    found = failure(settings_lib.EACH, LOST_ISLAND, OUTLIER, growth=1.3)
  assert found == 'OutliersAreRejected'


@pytest.mark.parametrize('mode', settings_lib.MODES)
def test_trusting_the_first_updates_after_a_restart_is_found(mode):
  with mock.patch.object(
    outliers, '_has_only_restored_norms', return_value=False
  ):
    assert failure(mode, RESTART, OUTLIER) == 'OutliersAreRejected'


@pytest.mark.parametrize('mode', settings_lib.MODES)
@pytest.mark.parametrize(
  'faults', [(LOST_ISLAND,), (RESTART,), (LOST_ISLAND, RESTART)]
)
def test_an_outlier_is_rejected(mode, faults):
  assert failure(mode, *faults, OUTLIER, growth=1.3) is None


@pytest.mark.parametrize('mode', settings_lib.MODES)
def test_the_peak_of_a_lost_island_does_not_outgrow_the_others(mode):
  # By this time, the island has a peak in every mode.
  loss = plan.Fault(20.0, plan.CRASH_ISLAND, 1, how='never')
  with mock.patch.object(references, 'age', wraps=references.age) as age:
    assert failure(mode, loss, growth=1.3) is None
  turn, fragment, *_ = age.call_args.args
  peaks = {k: x.norm for k, x in turn.fragments[fragment].peaks.items()}
  assert peaks.pop(1) <= 1.01 * max(peaks.values())


@pytest.mark.parametrize('mode', settings_lib.MODES)
def test_a_jump_on_all_islands_is_accepted(mode):
  jump = dict(steps=300, norm_jump_at=9, loss_slopes=(-0.3,) * 6)
  assert failure(mode, **jump) is None
  with mock.patch.object(consensus, 'accepts', return_value=False):
    assert failure(mode, **jump) == 'SharedRisesAreAccepted'


@pytest.mark.parametrize('mode', settings_lib.MODES)
def test_a_jump_on_a_lone_island_without_a_loss_is_accepted(mode):
  jump = dict(islands=1, steps=500, norm_jump_at=9)
  assert failure(mode, **jump) is None
  with mock.patch.object(steadiness, 'judge', return_value=False):
    assert failure(mode, **jump) == 'SharedRisesAreAccepted'


@pytest.mark.parametrize('seed', [437, 2722])
def test_a_rise_is_accepted_although_losses_arrive_after_their_updates(seed):
  scenario = swarm.draw(seed)
  assert scenario.compute.norm_jump_at and scenario.settings.stride == 1
  assert swarm.run(scenario).failure is None
