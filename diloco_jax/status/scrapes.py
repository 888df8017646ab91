"""What a status page remembers of the scrapes that it has answered."""

import collections
import contextlib
import itertools
import json
import pathlib
import threading
import time

from diloco_jax.fs import disk
from diloco_jax.run_dir import RunDir

_WAIT_MAX_S = 60.0
_JITTER_S = 1.0


class Scrapes:
  """Keeps counters from falling, and tells when the next scrape is due.

  A total can be corrected downwards, for example when a resume replaces the
  islands' final reports. Prometheus would take that for a reset to zero.
  """

  def __init__(self, workdir: pathlib.Path) -> None:
    self._path = RunDir(workdir).counters
    self._highest: dict[str, float] | None = None
    self._times: collections.deque[float] = collections.deque(maxlen=5)
    self._changed = threading.Condition()

  def counter(self, series: str, value: float) -> float:
    """Returns the highest value that a counter has had."""
    with self._changed:
      if self._highest is None:
        self._highest = self._saved()
      self._highest[series] = max(value, self._highest.get(series, value))
      return self._highest[series]

  def _saved(self) -> dict[str, float]:
    with contextlib.suppress(OSError, ValueError, TypeError):
      found = dict(json.loads(self._path.read_bytes()))
      return {k: x for k, x in found.items() if isinstance(x, int | float)}
    return {}

  def save(self) -> None:
    """Stores the counters for the next start of the run."""
    with self._changed, contextlib.suppress(OSError):
      disk.write_atomic(self._path, json.dumps(self._highest or {}))

  @property
  def has_begun(self) -> bool:
    return bool(self._times)

  def answered(self, asked_at: float) -> None:
    """Notes a scrape that began at this `time.monotonic`."""
    with self._changed:
      self._times.append(asked_at)
      self._changed.notify_all()

  def due_in_s(self) -> float:
    """Returns how long the next scrape is worth waiting for, which may be 0."""
    with self._changed:
      times = sorted(self._times)
    if not times:
      return 0.0
    gaps = [2 * (b - a) + _JITTER_S for a, b in itertools.pairwise(times)]
    left_s = times[-1] + max(gaps, default=_WAIT_MAX_S) - time.monotonic()
    return min(max(0.0, left_s), _WAIT_MAX_S)

  def wait(self, timeout_s: float) -> None:
    """Waits until a scrape that begins from now on has been answered."""
    now = time.monotonic()
    with self._changed:
      self._changed.wait_for(
        lambda: any(x >= now for x in self._times), timeout_s
      )
