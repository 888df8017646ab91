"""Tells a process that is slowly saving from one that hangs."""

from collections.abc import Sequence
import contextlib
import math
import os
import pathlib
import time

EVERY_S = 2.0  # The shortest interval between two scans of the folders.


class WriteWatch:
  """Watches the folders that a process writes to after its last heartbeat."""

  def __init__(self, folders: Sequence[pathlib.Path]):
    self._folders = folders
    self._files: set[tuple[str, int]] | None = None
    self._scanned_at = self._changed_at = -math.inf

  def age_s(self, silent_s: float) -> float:
    """Returns the seconds since a write was seen, or infinity if none was.

    Args:
      silent_s: The age of the heartbeat. Writes before it do not count, and
        nothing is scanned while it is recent.
    """
    now = time.monotonic()
    if self._scanned_at < now - silent_s:
      self._files, self._changed_at = None, -math.inf
    if silent_s >= EVERY_S and now - self._scanned_at >= EVERY_S:
      files = self._scan()
      if self._files is not None and files != self._files:
        self._changed_at = now
      self._files, self._scanned_at = files, now
    return now - self._changed_at

  def _scan(self) -> set[tuple[str, int]]:
    """Returns the path and size of every file."""
    files = set()
    for folder in self._folders:
      for parent, _, names in os.walk(folder):
        for name in names:
          path = pathlib.Path(parent, name)
          with contextlib.suppress(OSError):  # It may have been renamed.
            files.add((str(path), path.stat().st_size))
    return files
