"""Turns a trace of machines into the times at which each island index is in use."""

import collections
from collections.abc import Iterable, Iterator, Sequence
import functools
import heapq
import itertools
import math
import random
from typing import NamedTuple

from diloco_jax.chaos import trace_file
from diloco_jax.chaos.trace_file import Row
from diloco_jax.protocol import parts as parts_lib

CHANGES_MAX = 200_000


class Change(NamedTuple):
  """A machine joins the pool or leaves it."""

  at: float  # In seconds since the trace's first event.
  machine: str
  is_up: bool


class Stay(NamedTuple):
  """The time for which one machine is an island."""

  begin: float
  end: float  # It is infinite for the machines of the last pool.
  island: int


def _last_count(path: str, rows: Sequence[Row], numbering: set[int]) -> Row:
  """Returns the row that holds of those with one time."""
  if len({x.value for x in rows}) == 1:
    return rows[-1]
  for earlier, row in itertools.pairwise(rows):
    cells = enumerate(itertools.zip_longest(earlier.others, row.others))
    if any(x != y for k, (x, y) in cells if k not in numbering):
      expected = 'one count of the whole pool for each time'
      raise trace_file.error(path, row.line, 'a second count', expected)
  return rows[-1]


def _numbering(rows: Sequence[Row]) -> set[int]:
  """Returns the columns that only number the rows, like the index of a data frame."""
  columns = enumerate(zip(*(x.others for x in rows), strict=False))
  return {
    k
    for k, cells in columns
    if len(set(cells)) == len(cells) and all(map(str.isdecimal, cells))
  }


def _of_counts(path: str, rows: Sequence[Row]) -> Iterator[Change]:
  """Counts do not say which machines are lost, so a fixed random choice does."""
  rows = rows[::-1] if rows[0].at > rows[-1].at else rows
  dice, names = random.Random(0), map(str, itertools.count())
  pool: list[str] = []
  # With one time, a numbered zone would pass for a row's number.
  numbering = _numbering(rows) if rows[0].at != rows[-1].at else set()
  previous = -math.inf
  for _, together in itertools.groupby(rows, lambda x: x.at):
    at, line, _, value, _ = _last_count(path, list(together), numbering)
    if at < previous:  # Sorting would hide a change to winter time.
      expected = 'counts that are sorted by time'
      raise trace_file.error(path, line, 'a time out of order', expected)
    previous, count = at, int(value)
    while len(pool) < count:
      pool.append(next(names))
      yield Change(at, pool[-1], True)
    while len(pool) > count:
      yield Change(at, pool.pop(int(dice.random() * len(pool))), False)


def _moments(rows: Iterable[Row]) -> Iterator[list[Row]]:
  """Groups each machine's simultaneous events, whose order logs do not keep."""
  for _, together in itertools.groupby(sorted(rows), lambda x: x.at):
    by_machine = collections.defaultdict(list)
    for row in together:
      by_machine[row.value].append(row)
    yield from (by_machine[name] for name in sorted(by_machine))


def _of_additions(path: str, rows: Sequence[Row]) -> Iterator[Change]:
  pool: set[str] = set()
  for moment in _moments(rows):
    at, line, _, name, _ = moment[-1]
    balance = sum(1 if x.kind == trace_file.ADD else -1 for x in moment)
    if (count := (name in pool) + balance) not in (0, 1):
      got = 'added twice' if count > 0 else 'removed, but is not in the pool'
      expected = 'each machine to be added and removed in turn'
      raise trace_file.error(path, line, f'{name} is {got}', expected)
    if name in pool:
      pool.remove(name)
      yield Change(at, name, False)
    if count:
      pool.add(name)
      yield Change(at, name, True)


def _of_faults(path: str, rows: Sequence[Row]) -> Iterator[Change]:
  """The pool holds every machine that is named, unless it has an open fault."""
  start = min(rows).at
  faults = dict.fromkeys(sorted(x.value for x in rows), 0)
  yield from (Change(start, name, True) for name in faults)
  for moment in _moments(rows):
    at, line, _, name, _ = moment[-1]
    if not faults[name]:
      yield Change(at, name, False)
    faults[name] += sum(
      1 if x.kind == trace_file.FAULT_START else -1 for x in moment
    )
    if faults[name] < 0:
      got = f'a fault of {name} ends, but none is open'
      raise trace_file.error(path, line, got, 'its fault_start first')
    if not faults[name]:
      yield Change(at, name, True)


_READERS = {
  trace_file.COUNT: _of_counts,
  trace_file.ADD: _of_additions,
  trace_file.REMOVE: _of_additions,
  trace_file.FAULT_START: _of_faults,
  trace_file.FAULT_END: _of_faults,
}


@functools.lru_cache(maxsize=4)
def _changes(path: str, data: bytes) -> tuple[Change, ...]:
  rows = trace_file.rows(path, data)
  if not rows:
    return ()
  read = _READERS[rows[0].kind]
  if other := next((x for x in rows if _READERS[x.kind] is not read), None):
    expected = 'either add and remove, or fault_start and fault_end'
    raise trace_file.error(path, other.line, other.kind, expected)
  found = list(itertools.islice(read(path, rows), CHANGES_MAX + 1))
  if len(found) > CHANGES_MAX:
    expected = f'at most {CHANGES_MAX:,} arrivals and departures of machines'
    raise trace_file.error(path, 0, 'a very long trace', expected)
  start = min(rows).at
  return tuple(x._replace(at=round(x.at - start, 6)) for x in found)


class _Indices:
  """The island indices that no machine is using."""

  def __init__(self, limit: float, parts: int = 0) -> None:
    self.kept: dict[
      str, int
    ] = {}  # For absent machines, the longest absent first.
    self.free: list[int] = []  # A heap.
    self.reassigned = 0
    self._count = 0
    self._limit = limit
    self._parts = parts

  def take(self, present: Iterable[int]) -> int | None:
    """Returns an index for a newcomer, or None if all are in use."""
    if vacant := parts_lib.vacant(present, self._parts):
      if (index := self._take_of(vacant)) is not None:
        return index
    if self.free:
      return heapq.heappop(self.free)
    if self._count < self._limit:
      self._count += 1
      return self._count - 1
    if not self.kept:
      return None
    self.reassigned += 1
    return self.kept.pop(next(iter(self.kept)))

  def _take_of(self, vacant: frozenset[int]) -> int | None:
    """Returns an index with one of these parts, by the same preferences."""
    end = int(min(self._limit, self._count + self._parts))
    unused = [*self.free, *range(self._count, end)]
    if fitting := [k for k in unused if k % self._parts in vacant]:
      index = min(fitting)
      self._count = max(self._count, index + 1)
      self.free = sorted(k for k in unused if k != index and k < self._count)
      return index
    names = [x for x, k in self.kept.items() if k % self._parts in vacant]
    return self.kept.pop(names[0]) if names else None


def _placed(
  changes: Sequence[Change],
  indices: _Indices,
  keeps_indices: bool,
  reuses: bool = True,
) -> Iterator[Stay]:
  """Gives each machine its earlier index or another one, or lets it wait."""
  arrivals = collections.Counter(x.machine for x in changes if x.is_up)
  waiting: collections.OrderedDict[str, None] = collections.OrderedDict()
  islands: dict[str, Stay] = {}
  for at, moment in itertools.groupby(changes, lambda x: x.at):
    together = list(moment)
    for _, name, is_up in together:
      if is_up:
        waiting[name] = None
        arrivals[name] -= 1
      elif name in waiting:
        del waiting[name]
        if name in indices.kept and not arrivals[name]:
          heapq.heappush(indices.free, indices.kept.pop(name))
      else:
        stay = islands.pop(name)
        if not reuses or (keeps_indices and arrivals[name]):
          indices.kept[name] = stay.island
        else:
          heapq.heappush(indices.free, stay.island)
        yield stay._replace(end=at)
    for _, name, _ in together:
      if name in waiting and name in indices.kept:
        del waiting[name]
        islands[name] = Stay(at, math.inf, indices.kept.pop(name))
    while waiting:
      index = indices.take(x.island for x in islands.values())
      if index is None:
        break
      islands[waiting.popitem(last=False)[0]] = Stay(at, math.inf, index)
  yield from islands.values()


def load(
  path: str,
  speedup: float = 1.0,
  limit: int = 0,
  keeps_indices: bool = True,
  indexes_names: bool = True,
  parts: int = 0,
) -> tuple[Stay, ...]:
  """Returns the stays of a trace, sorted by their beginning.

  Args:
    path: The trace.
    speedup: Divides its times.
    limit: The number of island indices, or 0 for no limit.
    keeps_indices: Whether a machine that returns has its earlier index.
    indexes_names: Whether each machine has its own index, if `limit` allows that.
    parts: Those of an upload filter. A newcomer takes an index with a vacant one.

  Raises:
    UserError: The file cannot be read, is ambiguous or has no machine.
  """
  changes = _changes(path, trace_file.read(path))
  reuses = not indexes_names or limit < len({x.machine for x in changes})
  indices = _Indices(limit or math.inf, parts)
  stays = sorted(_placed(changes, indices, keeps_indices, reuses))
  if not stays:
    raise trace_file.error(path, 0, 'no machine', 'at least one')
  return tuple(
    Stay(x.begin / speedup, x.end / speedup, x.island) for x in stays
  )


def reassigned(path: str, limit: int) -> int:
  """Returns how often a newcomer takes the index of a machine that will return."""
  indices = _Indices(limit)
  collections.deque(
    _placed(_changes(path, trace_file.read(path)), indices, True), 0
  )
  return indices.reassigned


def last_change(stays: Iterable[Stay]) -> float:
  return max(
    (x.begin if x.end == math.inf else x.end for x in stays), default=0.0
  )
