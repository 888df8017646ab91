"""An island whose link has room to spare is soon up to date again (rule 20)."""

import math

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.settings import FREE
from diloco_jax.protocol.syncer import state as s
from diloco_jax.runtimes.virtual.engine.observer import LIVENESS
from diloco_jax.runtimes.virtual.engine.observer import Checker
from diloco_jax.runtimes.virtual.engine.observer import Moment
from diloco_jax.runtimes.virtual.engine.scenario import Scenario

HEADROOM_MIN = 1.25  # A link's rate relative to its steady traffic.


def is_up_to_date(state: s.SyncerState, island: s.Island) -> bool:
  """Returns whether an island is at most one version behind in every fragment."""
  return bool(island.report.versions) and all(
    held >= m.Version(state.incarnation, newest.version.merges - 1)
    for held, newest in zip(
      island.report.versions, state.fragments, strict=True
    )
  )


def bound_periods(scenario: Scenario, index: int) -> float:
  """Returns how long an island may stay behind, which is infinite on a slow link.

  Let the model be W times as large as a period's differences, and let the link
  carry h periods' differences in one. The download takes W / h periods. Even if
  every fragment then has to be sent whole again, that takes W ln(h / (h - 1)).
  """
  settings = scenario.settings
  network = scenario.network
  compute = scenario.compute
  link = network.speed(index)
  is_scheduled = settings.mode == FREE
  if not (is_scheduled and network.queued and link.down):
    return math.inf
  period_s = settings.period * compute.step_s / max((1.0, *compute.speeds))
  rate = min(link.down, network.syncer_bandwidth / settings.lanes or math.inf)
  headroom = rate * period_s / (network.download_ratio * sum(settings.sizes))
  # One version of a fragment is in flight until its adoption has been reported.
  turnaround_s = 2 * (link.latency_s + compute.slowest_s + compute.stage_s)
  turnaround_s += network.download_ratio * max(settings.sizes) / rate
  if headroom < HEADROOM_MIN or turnaround_s > period_s:
    return math.inf
  whole = network.whole_ratio / network.download_ratio
  transfers = whole / headroom + whole * math.log(headroom / (headroom - 1))
  return transfers + 2 + settings.limits.quorum_timeout_floor_s / period_s


class IslandsCatchUp(Checker):
  """After the last fault, no connected island stays behind beyond its bound."""

  code = LIVENESS

  def __init__(self, scenario: Scenario) -> None:
    lanes = range(scenario.settings.lanes)
    self._bounds = {k: bound_periods(scenario, k) for k in lanes}
    self._healed_s = scenario.healed_s
    self._behind_since: dict[int, int] = {}  # In merges of the run.

  def syncer_sees_timer_fired(self, at: Moment, event: a.TimerFired) -> None:
    state = at.new
    if state.phase != s.OPEN or at.world.kernel.now < self._healed_s:
      return
    for index, island in state.islands.items():
      bound = self._bounds.get(index, math.inf)
      is_there = island.peer and island.status != s.LEFT
      if bound == math.inf or not is_there or is_up_to_date(state, island):
        self._behind_since.pop(index, None)
        continue
      merges = state.merges - self._behind_since.setdefault(index, state.merges)
      if merges > bound * state.settings.fragments:
        self.fail(f'island {index} is still behind after {bound:.1f} periods')
