"""Assigns the CPU cores of this machine to island processes.

Cores differ in speed: some are efficiency cores, and some also serve other
work. Islands that stayed on one core each would train at different speeds, and
the faster ones would exceed the synchronization period. All pinned processes
therefore move on to the next core together, a few times per second.
"""

from collections.abc import Mapping
import contextlib
import os
import time

ROTATION_S = 0.2


class Cores:
  """Maps the places of processes, which are small integers, to cores."""

  def __init__(self) -> None:
    can_pin = hasattr(os, 'sched_getaffinity')
    self._cores = sorted(os.sched_getaffinity(0)) if can_pin else []
    self._used = 0
    self._shift = 0
    self._rotated_at = time.monotonic()

  def assign(self, place: int) -> int:
    """Returns the core for a new process, or -1 if pinning is unavailable."""
    if not self._cores:
      return -1
    self._used = min(max(self._used, place + 1), len(self._cores))
    return self._core(place)

  def rotate(self, places: Mapping[int, int]) -> None:
    """Moves processes to their next cores if that is due.

    Args:
      places: The assigned place of each running child process, by pid.
    """
    if self._used < 2 or time.monotonic() - self._rotated_at < ROTATION_S:
      return
    self._rotated_at = time.monotonic()
    self._shift += 1
    for pid, place in places.items():
      _pin(pid, self._core(place))

  def _core(self, place: int) -> int:
    return self._cores[(place + self._shift) % self._used]


def _pin(pid: int, core: int) -> None:
  """Pins all threads of a process. Any of them may end in the meantime."""
  with contextlib.suppress(OSError):
    for thread in os.listdir(f'/proc/{pid}/task'):
      with contextlib.suppress(OSError):
        os.sched_setaffinity(int(thread), {core})
