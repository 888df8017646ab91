"""Deaths, freezes and cuts that a run noticed, injected or not."""

import bisect
import collections
from collections.abc import Iterator, Sequence
import itertools
import math
from typing import Any, NamedTuple

from diloco_jax.telemetry import process_table
from diloco_jax.telemetry.analysis import accounting
from diloco_jax.telemetry.analysis import reader
from diloco_jax.telemetry.analysis import sketches

DEATH = 'death'  # the process is gone
FREEZE = 'freeze'  # silent and without a step, then back
PREEMPTION = 'preemption'  # The syncer has shut down gracefully on SIGTERM.
CUT = 'cut'  # silent to the syncer, but stepping

# An island that says goodbye is no fault, unless it says one of these.
BAD_LEAVES = ('crashed', 'error', 'failed', 'killed', 'unhealthy')
# Steps in the beginning of a silence were finished before it.
SILENCE_SHARE = 0.25
# The syncer and whoever starts processes notice one death at two moments.
SLACK_S = 2.0


class Fault(NamedTuple):
  """One fault. Durations count from `t_s`."""

  t_s: float  # seconds since the run's start
  kind: str
  target: str  # island_K, syncer, evaluator
  back_s: float | None  # until it was there again; None: never
  first_merge_s: float | None  # until a merge held its work again


class _Seen(NamedTuple):
  """A fault before it is known what followed."""

  t_s: float
  kind: str
  known_s: float  # when it was noticed; what counts as back comes later


def is_bad_leave(reason: Any) -> bool:
  return str(reason).startswith(BAD_LEAVES)


def _first_from(times: Sequence[float], t_s: float) -> float:
  """Returns the first of ascending times that is at least `t_s`, or infinity."""
  index = bisect.bisect_left(times, t_s)
  return times[index] if index < len(times) else math.inf


def _faults(
  seen: list[_Seen], target: str, back: list[float], merges: list[float]
) -> Iterator[Fault]:
  back = sorted(back)
  merges = sorted(merges)
  for x in seen:
    back_at = _first_from(back, x.known_s)
    back_s, merge_s = (
      None if t == math.inf else round(t - x.t_s, 3)
      for t in (back_at, _first_from(merges, back_at))
    )
    yield Fault(round(x.t_s, 3), x.kind, target, back_s, merge_s)


def _died(processes: list[reader.Row], end_s: float) -> list[reader.Row]:
  """Returns the processes that ended badly before the run's end."""
  return [
    row
    for row in processes
    if row['ended_s'] is not None
    and row['ended_s'] < end_s
    and process_table.is_bad_exit(row['exit'])
  ]


_BACK, _LAPSED, _LEFT, _CRASHED = range(4)
_CHANGES = {
  'joined': _BACK,
  'readmitted': _BACK,
  'lapsed': _LAPSED,
  'left': _LEFT,
}


class _Change(NamedTuple):
  """A change of an island's standing."""

  t_s: float
  kind: int
  incarnation: int
  silent_s: float


class _Island:
  """When one island was there, and when it made steps."""

  def __init__(self) -> None:
    self.changes: list[_Change] = []
    self.merges: list[float] = []  # The first one after each return.
    self.rows = sketches.Timeline()
    # The times of each incarnation's first and last row with steps.
    self.extents: dict[int | None, list[float]] = {}

  def _last_row_s(
    self, spans: list[list[float]], incarnation: int, until_s: float
  ) -> float:
    first, last = self.extents.get(incarnation, (math.inf, math.inf))
    if until_s < first:
      return -math.inf
    begins, ends = spans
    return min(last, until_s, ends[bisect.bisect_right(begins, until_s) - 1])

  def seen(self, processes: list[reader.Row], end_s: float) -> list[_Seen]:
    """Returns the faults, counting once what both logs have noticed."""
    left = {x.incarnation for x in self.changes if x.kind == _LEFT}
    died: dict[int | None, list[float]] = {}
    for row in sorted(_died(processes, end_s), key=lambda x: x['ended_s']):
      if row['incarnation'] not in left:
        died.setdefault(row['incarnation'], []).append(row['ended_s'])
    seen = [_Seen(t, DEATH, t) for times in died.values() for t in times]
    returned = {x.incarnation: x.t_s for x in self.changes if x.kind == _BACK}
    running: dict[int | None, float] = {}
    for row in processes:
      until_s = math.inf if row['ended_s'] is None else row['ended_s']
      running[row['incarnation']] = max(
        until_s, running.get(row['incarnation'], 0)
      )
    spans = self.rows.spans().tolist()
    for t_s, change, incarnation, silent_s in self.changes:
      if change not in (_LAPSED, _CRASHED) or t_s > end_s:
        continue
      begun_s = t_s - silent_s
      unnamed_s = _first_from(died.get(None, ()), begun_s - SLACK_S)
      if min([unnamed_s, *died.get(incarnation, ())]) <= t_s + SLACK_S:
        continue
      kind = DEATH
      if change == _LAPSED:
        if (
          self._last_row_s(spans, incarnation, t_s)
          > begun_s + SILENCE_SHARE * silent_s
        ):
          kind = CUT
        elif (
          returned.get(incarnation, -1) >= t_s
          or running.get(incarnation, -1) > t_s
        ):
          kind = FREEZE
      seen.append(_Seen(begun_s, kind, t_s))
    return [*seen, *self._superseded(spans, sorted(x.t_s for x in seen))]

  def _superseded(
    self, spans: list[list[float]], known: list[float]
  ) -> Iterator[_Seen]:
    """Yields the restarts that show only as a new incarnation within the lease."""
    changes = (x for x in self.changes if x.kind != _LAPSED)
    for old, new in itertools.pairwise(changes):
      is_restart = (
        old.kind == new.kind == _BACK and new.incarnation > old.incarnation
      )
      if is_restart and _first_from(known, old.t_s) > new.t_s:
        last_s = self._last_row_s(spans, old.incarnation, new.t_s)
        yield _Seen(max(old.t_s, last_s), DEATH, new.t_s)


class _Syncer:
  """When one syncer shard started and ended."""

  def __init__(self) -> None:
    self.starts: list[float] = []
    self.merges: list[float] = []  # The first one after each start.
    self.finished: list[float] = []
    self._ends: list[_Seen] = []  # Before each start but the first.
    self._newest = (0.0, 0.0)  # The two latest distinct times.
    self._end = DEATH

  def on_tape(self, kind: str, t_s: float) -> None:
    if t_s > self._newest[1]:
      self._newest = self._newest[1], t_s
    if kind == 'run_started':
      if self.starts:
        self._ends.append(_Seen(min(self._newest[0], t_s), self._end, t_s))
      self.starts.append(t_s)
      self._end = DEATH
    elif kind == 'merge' and self.merges[-1:] < self.starts[-1:]:
      self.merges.append(t_s)
    elif kind == 'finished':
      self.finished.append(t_s)
    elif kind == 'preempted':
      self._end = PREEMPTION

  def seen(self, processes: list[reader.Row], end_s: float) -> list[_Seen]:
    preempted = str(process_table.EXIT_PREEMPTED)
    seen = [
      _Seen(
        x['ended_s'],
        PREEMPTION if x['exit'] == preempted else DEATH,
        x['ended_s'],
      )
      for x in _died(processes, end_s)
    ]
    known = sorted([*self.finished, *(x.t_s for x in seen)])
    # A start follows a fault, unless the run had finished and was resumed.
    ends = zip(self.starts, self._ends, strict=False)
    return seen + [
      x for begun, x in ends if _first_from(known, begun) > x.known_s
    ]


class Finder:
  """Keeps what the logs say about faults, which is a few numbers for each."""

  def __init__(self) -> None:
    self.changes = 0  # Counts the lines that may have changed the result.
    self._islands: dict[int, _Island] = {}
    self._syncers = {0: _Syncer()}
    self._unmerged: dict[
      int, float
    ] = {}  # The islands that are back, and when.

  def _island(self, index: int) -> _Island:
    if index not in self._islands:
      self._islands[index] = _Island()
    return self._islands[index]

  def on_tape(self, line: reader.Row) -> None:
    """Adds a decision of the syncer, or of its shard `shard`."""
    kind = line['kind']
    t_s = line['t_s']
    shard = line.get('shard', 0)
    if shard not in self._syncers:
      self._syncers[shard] = _Syncer()
    syncer = self._syncers[shard]
    merges = len(syncer.merges)
    syncer.on_tape(kind, t_s)
    self.changes += (
      kind in ('run_started', 'finished') or len(syncer.merges) > merges
    )
    if kind == 'merge' and self._unmerged:
      for island, *_ in line['inputs']:
        if self._unmerged.get(island, math.inf) <= t_s:
          del self._unmerged[island]
          self._islands[island].merges.append(t_s)
          self.changes += 1
    elif kind in _CHANGES and not shard and line['island'] >= 0:
      change = _CHANGES[kind]
      if change == _LEFT and is_bad_leave(line['reason']):
        change = _CRASHED
      self._island(line['island']).changes.append(
        _Change(t_s, change, line['incarnation'], line.get('silent_s', 0.0))
      )
      if change == _BACK:
        self._unmerged[line['island']] = t_s
      self.changes += 1

  def on_row(self, island: int, row: reader.Row) -> None:
    """Adds a metrics row of an island."""
    if accounting.steps_of(row):
      own = self._island(island)
      t_s = row['t_s']
      own.rows.add(t_s)
      own.extents.setdefault(row.get('incarnation'), [t_s, t_s])[1] = t_s

  def find(self, processes: list[reader.Row], shards: int = 1) -> list[Fault]:
    """Returns every fault so far by time, given the rows of the process table."""
    first = self._syncers[0]
    has_ended = first.finished and first.finished[-1:] >= first.starts[-1:]
    end_s = first.finished[-1] if has_ended else math.inf
    rows = collections.defaultdict(list)
    for row in processes:
      is_one_of_many = row['role'] == 'island' or (
        row['role'] == 'syncer' and shards > 1
      )
      rows[row['role'], row['index'] if is_one_of_many else 0].append(row)
    found: list[Fault] = []
    for k in self._islands.keys() | {k for role, k in rows if role == 'island'}:
      island = self._island(k)
      back = [x.t_s for x in island.changes if x.kind == _BACK]
      seen = island.seen(rows['island', k], end_s)
      found += _faults(seen, f'island_{k}', back, island.merges)
    for k in self._syncers.keys() | range(shards):
      syncer = self._syncers.get(k, _Syncer())
      seen = syncer.seen(rows['syncer', k], end_s)
      found += _faults(
        seen, f'syncer_{k}' if k else 'syncer', syncer.starts, syncer.merges
      )
    evaluators = rows['evaluator', 0]
    seen = [
      _Seen(x['ended_s'], DEATH, x['ended_s']) for x in _died(evaluators, end_s)
    ]
    found += _faults(
      seen, 'evaluator', [x['started_s'] for x in evaluators], []
    )
    return sorted(found, key=lambda fault: (fault.t_s, fault.target))
