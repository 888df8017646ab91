"""The loop in which every launcher supervises a run until it ends."""

from collections.abc import Callable
import enum
import time
from typing import Protocol


class Outcome(enum.Enum):
  """Why the supervision of a run has ended."""

  COMPLETE = enum.auto()
  SYNCER_LOST = enum.auto()
  NO_ISLANDS = enum.auto()
  STOPPED = enum.auto()


class Supervised(Protocol):
  """The processes or the machines of a run."""

  @property
  def over(self) -> bool:
    """Whether the syncer has ended the run."""

  @property
  def has_lost_a_syncer(self) -> bool:
    """Whether a syncer has failed and will not be restarted."""

  @property
  def has_islands(self) -> bool:
    """Whether any island is running or will be started."""

  def attend(self) -> None:
    """Checks everything once, and restarts or replaces what has failed."""

  def wait(self) -> None:
    """Sleeps until the next check is due."""


def supervise(
  run: Supervised,
  *,
  alone_s: float = 0.0,
  after_check: Callable[[], object] = lambda: None,
  should_stop: Callable[[], bool] = lambda: False,
) -> Outcome:
  """Supervises a run until it is complete or cannot continue.

  Args:
    run: What to supervise.
    alone_s: How long the syncer may take to end the run after the last island.
    after_check: Called after each check.
    should_stop: Returns whether the launcher has a reason of its own to stop.

  Returns:
    Why the supervision has ended. Nothing has been stopped or deleted.
  """
  had_islands_at = time.monotonic()
  while True:
    run.attend()
    after_check()
    if run.has_lost_a_syncer:
      return Outcome.SYNCER_LOST
    if run.over:
      return Outcome.COMPLETE
    if should_stop():
      return Outcome.STOPPED
    if run.has_islands:
      had_islands_at = time.monotonic()
    elif time.monotonic() - had_islands_at >= alone_s:
      return Outcome.NO_ISLANDS
    run.wait()
