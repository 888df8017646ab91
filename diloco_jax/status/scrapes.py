"""What a status page remembers of the scrapes that it has answered."""

import collections
import contextlib
import itertools
import json
import pathlib
import threading
import time

from diloco_jax.host.fs import disk
from diloco_jax.run_dir import RunDir

_WAIT_MAX_S = 60.0
_JITTER_S = 1.0
_KEPT = 5  # The number of scrapes that are remembered.


class Scrapes:
  """Keeps counters from falling, and tells when the next scrape is due.

  A total can be corrected downwards, for example when a resume replaces the
  islands' final reports. Prometheus would take that for a reset to zero.
  """

  def __init__(self, workdir: pathlib.Path) -> None:
    self._path = RunDir(workdir).counters
    self._highest: dict[str, float] | None = None
    self._times: collections.deque[float] = collections.deque(maxlen=_KEPT)
    self._hosts: collections.deque[str] = collections.deque(maxlen=_KEPT)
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

  def answered(self, asked_at: float, host: str = '') -> None:
    """Notes a scrape that began at this `time.monotonic`."""
    with self._changed:
      self._times.append(asked_at)
      self._hosts.append(host)
      self._changed.notify_all()

  def _servers(self) -> int:
    """A redundant pair of servers may share an address, and then looks like one."""
    return max(2, len(set(self._hosts)))

  def due_in_s(self) -> float:
    """Returns how long the next scrapes are worth waiting for, which may be 0."""
    with self._changed:
      times = sorted(self._times)
      servers = self._servers()
    if not times:
      return 0.0
    gaps = [servers * (b - a) + _JITTER_S for a, b in itertools.pairwise(times)]
    left_s = times[-1] + max(gaps, default=_WAIT_MAX_S) - time.monotonic()
    return min(max(0.0, left_s), _WAIT_MAX_S)

  def wait(self, timeout_s: float) -> None:
    """Waits until every server has had a scrape that begins from now on."""
    now = time.monotonic()
    with self._changed:
      self._changed.wait_for(
        lambda: sum(x >= now for x in self._times) >= self._servers(), timeout_s
      )
