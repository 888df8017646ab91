"""Decides how long an island's steps must take for the merges to keep up."""

import math

from diloco_jax.protocol.actions import StepPlan
from diloco_jax.protocol.settings import FREE
from diloco_jax.protocol.settings import Settings

# For the merges' sake, no step and no period is made longer than this.
STEP_MAX_S = 0.05
PERIOD_MAX_S = 2.0
# The floor rises to its limit while a merge is overdue by this share of a period.
_RAMP = 0.25
# From one adoption, it takes this many step boundaries to reach the next.
_ROUND_BOUNDARIES = 4
# After a late round, the syncer counts as too slow for this many periods.
_LATE_PERIODS = 10


class Backlog:
  """Notices when an island's steps outrun the syncer's rounds.

  A round takes some milliseconds even for a tiny model on one machine. With shorter
  steps, islands that never wait would finish a run in a few merges. Steps therefore
  slow down while a merge is overdue, which does not affect those of a large model.
  An island that is merely faster than those that set the pace keeps its speed.
  """

  def __init__(self, settings: Settings, step: int) -> None:
    self._settings = settings
    # These are the island's own steps, by fragment.
    self._adopted = [step] * settings.fragments
    self._unanswered: dict[int, int] = {}
    self._late_step = -math.inf

  def note(self, plan: StepPlan) -> None:
    for adopted in plan.adopt:
      self._adopted[adopted.fragment] = plan.step
      self._unanswered.pop(adopted.fragment, None)
    for captured in plan.capture:
      self._unanswered[captured.fragment] = plan.step
      if captured.is_late:
        self._late_step = plan.step

  def floor_s(
    self, step: int, call_steps: int = 1, speed: float = 1.0
  ) -> float:
    """Returns the seconds that the steps between two boundaries should at least take.

    Args:
      step: The island's step.
      call_steps: The steps between two boundaries.
      speed: The island's emulated speed, by which its period is shorter.
    """
    period = max(self._settings.period, _ROUND_BOUNDARIES * call_steps)
    was_late = step - self._late_step <= _LATE_PERIODS * period
    is_stalled = step - min(self._unanswered.values(), default=step) > period
    if self._settings.mode != FREE or not (was_late or is_stalled):
      return 0.0
    overdue = (step - min(self._adopted)) / (speed * period) - 1
    share = min(1.0, max(0.0, overdue) / _RAMP)
    return share * min(STEP_MAX_S, call_steps * PERIOD_MAX_S / period)


def steady_step_s(step_s: float, period: int, merges_s: float) -> float:
  """Returns the time at which a step settles under `Backlog`.

  Args:
    step_s: The time of a step at full speed.
    period: The configured steps between two merges of a fragment.
    merges_s: The time that one merge of every fragment takes.
  """
  longest_s = min(STEP_MAX_S, PERIOD_MAX_S / period)
  # A step of length x is overdue by merges_s / (x period) - 1, and takes `slope`
  # times that. This is the positive root of the resulting quadratic equation.
  slope = longest_s / _RAMP
  root_s = (math.sqrt(slope**2 + 4 * slope * merges_s / period) - slope) / 2
  return max(step_s, min(longest_s, root_s))
