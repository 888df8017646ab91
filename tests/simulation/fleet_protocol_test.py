"""The model of fleets against the protocol's own machines, fault for fault.

An hour of virtual time each; both get the same faults. Islands that wait for
nobody are killed; those in lock step pause, and seldom: the model knows no
steps, and is up to two points too good where a pause comes every few rounds.
"""

from absl.testing import absltest
from absl.testing import parameterized
import numpy as np
import pytest

from diloco_jax.chaos import plan
from diloco_jax.planner.fleet import model
from diloco_jax.planner.fleet import settings
from diloco_jax.planner.fleet import timelines
from diloco_jax.protocol import actions as a
from diloco_jax.protocol import settings as protocol_settings
from diloco_jax.runtimes.virtual.engine.compute import ComputeSettings
from diloco_jax.runtimes.virtual.engine.scenario import Scenario
from diloco_jax.runtimes.virtual.engine.world import World

pytestmark = pytest.mark.integration

HORIZON_S, STEP_S = 3600.0, 5.0
LATENCY_S = 0.05  # of each message, one way
# From its launch an island takes half a second to connect, four messages and
# half a step, on average, to begin its first step.
JOIN_S = 0.5 + 4 * LATENCY_S + STEP_S / 2
ROUND_STEPS = 4


class Steps:
  """Counts the steps that islands finish."""

  def __init__(self):
    self.count = 0

  def on_start(self, world, who):
    pass

  def on_crash(self, world, who):
    pass

  def on_react(self, world, who, life, old, event, new, actions):
    self.count += type(event) is a.StepsFinished


def by_protocol(strikes, outage_s, lock_step):
  """Goodput of the machines of the protocol."""
  faults = sorted(
    plan.Fault(
      float(at), plan.PAUSE if lock_step else plan.CRASH_ISLAND, island,
      lasts=outage_s,
    )
    for island, moments in enumerate(strikes)
    for at in moments
  )  # fmt: skip
  run = protocol_settings.Settings(
    islands=len(strikes), fingerprint='f', config_hash='c', steps=10**6,
    sizes=(1,) if lock_step else (1, 1),
    period=ROUND_STEPS if lock_step else 2 * ROUND_STEPS,
    overlap=0 if lock_step else 1,
    quorum=0 if lock_step else 1,
    mode=protocol_settings.LOCK_STEP if lock_step else protocol_settings.FREE,
    limits=protocol_settings.Limits(
      report_every_s=4.0,
      tick_s=2.0, lease_s=60.0, donors_max=0,
    ),
  )  # fmt: skip
  steps = Steps()
  scenario = Scenario(
    seed=0, settings=run, compute=ComputeSettings(step_s=STEP_S),
    faults=tuple(faults),
  )  # fmt: skip
  World(scenario, (steps,)).run(HORIZON_S)
  return steps.count * STEP_S / (len(strikes) * HORIZON_S)


def by_model(strikes, outage_s, lock_step):
  """Goodput of the aggregate model."""
  if lock_step:
    # The step in flight is finished meanwhile: half of one, on average.
    method = settings.Method(settings.DILOCO, ROUND_STEPS, 1, 0)
    away_s, keep_s = outage_s - STEP_S / 2, 1e-9
  else:
    method = settings.PAPERS[settings.DECOUPLED]
    away_s, keep_s = outage_s + JOIN_S, STEP_S
  there = tuple(
    timelines.restarting(x, np.full(len(x), away_s), HORIZON_S, keep_s)
    for x in strikes
  )
  return model.outcome(
    settings.Fleet(islands=len(strikes)),
    settings.Job(step_s=STEP_S),
    method,
    # A report and a pull go before the contribution and the broadcast.
    settings.Link(latency_s=2 * LATENCY_S),
    there,
    HORIZON_S,
  ).goodput


class ProtocolTest(parameterized.TestCase):
  @parameterized.parameters(
    *(
      (islands, *rate, False)
      for islands in (1, 2, 4, 8)
      for rate in ((300.0, 20.0), (900.0, 60.0))
    ),
    *(
      (islands, *rate, True)
      for islands in (2, 4)
      for rate in ((600.0, 12.0), (900.0, 12.0))
    ),
  )
  def test_within_a_point(self, islands, mtbi_s, outage_s, lock_step):
    rng = np.random.default_rng(islands)
    strikes = [
      np.sort(rng.uniform(0, HORIZON_S, rng.poisson(HORIZON_S / mtbi_s)))
      for _ in range(islands)
    ]
    wanted = by_protocol(strikes, outage_s, lock_step)
    self.assertLess(wanted, 0.99)
    got = by_model(strikes, outage_s, lock_step)
    self.assertAlmostEqual(got, wanted, delta=0.01)


if __name__ == '__main__':
  absltest.main()
