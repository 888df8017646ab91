"""The number of live islands, averaged over the time in which a run trained."""

from diloco_jax.telemetry.jsonl import Row


class LiveIslands:
  """Follows the syncer's decisions.

  The time counts from the first join until the final merges, but not while the syncer
  is down. An island that lapses was live until it fell silent, and one that a resume
  does not restore was live until the resume.
  """

  def __init__(self) -> None:
    self._since: dict[int, float] = {}  # By live island, on the clock below.
    self._clock_s = 0.0  # The time that has counted so far.
    self._island_s = 0.0  # Of the islands that are no longer live.
    self._last_s: float | None = None  # None while the time does not count.

  def _end(self, island: int, silent_s: float = 0.0) -> None:
    if (since := self._since.pop(island, None)) is not None:
      self._island_s += max(0.0, self._clock_s - silent_s - since)

  def on_tape(self, line: Row) -> None:
    kind, island = line['kind'], line.get('island', 0)
    if self._last_s is not None:
      if kind not in ('machine', 'run_started'):
        self._clock_s += max(0.0, line['t_s'] - self._last_s)
      self._last_s = line['t_s']
    if kind in ('joined', 'readmitted') and island >= 0:
      self._since.setdefault(island, self._clock_s)
      if kind == 'joined':
        self._last_s = line['t_s']
    elif kind in ('lapsed', 'left', 'quarantined'):
      self._end(island, line.get('silent_s', 0.0))
    elif kind == 'resumed':
      for lost in self._since.keys() - set(line.get('islands', self._since)):
        self._end(lost)
    elif kind in ('draining', 'finished'):
      self._last_s = None
    elif kind == 'reopened':
      self._last_s = line['t_s']
    elif kind == 'run_started' and line.get('one_program'):
      self._since = dict.fromkeys(range(line['islands']), 0.0)
      self._last_s = line['t_s']

  @property
  def mean(self) -> float | None:
    if not self._clock_s:
      return None
    live_s = sum(self._clock_s - x for x in self._since.values())
    return (self._island_s + live_s) / self._clock_s
