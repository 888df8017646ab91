"""Lengthens inner steps, to emulate a device or to let the merges keep up."""

import math
import time

import jax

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


class Rhythm:
  """Keeps the time from one step boundary to the next.

  A declared `floor_s` stands for an accelerator on a machine where the islands' work
  would slow each other. Steps then begin at `phase_s` after a multiple of the floor by
  the wall clock, so that islands with different phases take turns on a shared core.

  Attributes:
    speed: Without such a floor, every step takes 1 / speed times as long.
  """

  def __init__(
    self, floor_s: float = 0.0, phase_s: float = 0.0, speed: float = 1.0
  ):
    self._floor_s = floor_s
    self.speed = speed
    if floor_s > 0:
      time.sleep((phase_s - time.time()) % floor_s)
    self._due = time.monotonic() + floor_s

  def finish(self, loss: jax.Array | None) -> None:
    """Waits for the end of a step, which an emulated device computes by itself."""
    if self._floor_s > 0 or self.speed < 1:
      jax.block_until_ready(loss)

  def keep(self, least_s: float = 0.0) -> None:
    """Waits until the next step may begin.

    Args:
      least_s: The floor of this step at full speed, unless one is declared.
    """
    now = time.monotonic()
    if self._floor_s > 0:
      # A step that took longer moves the rhythm; it is not caught up with.
      time.sleep(max(0.0, self._due - now))
      self._due = max(self._due, now) + self._floor_s
      return
    took_s = now - self._due
    if (left_s := max(took_s, least_s) / self.speed - took_s) > 0:
      time.sleep(left_s)
    self._due = time.monotonic()
