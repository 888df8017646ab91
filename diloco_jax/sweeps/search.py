"""A deterministic pattern search on a logarithmic lattice.

A point has one integer for each searched value, and one unit is a factor of √2. The
search walks in factors of two, with strides that grow while the score improves, until
its best point has worse neighbors. It then refines to one unit, and confirms its best
points on further seeds. Lower scores are better, and a diverged run scores infinity.

Each proposal depends only on the earlier scores, so a search with a higher limit
begins with the trials of one with a lower limit.
"""

from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
import math
import statistics
from typing import NamedTuple

Point = tuple[int, ...]
# A point, and the index of the seed on which to train it. The search itself uses 0.
Request = tuple[Point, int]

SEEDS = 3
CONFIRMED = 3  # One seed misleads, so this many points get all seeds.
OCTAVE = 2
_STRIDE_MAX = 3 * OCTAVE
_PLATEAU_MAX = 4 * _STRIDE_MAX  # A value is then taken to have no effect.


class Winner(NamedTuple):
  """The best point of a search, and whether it has worse neighbors on all sides."""

  point: Point
  is_bracketed: bool


def _moved(point: Point, axis: int, by: int) -> Point:
  return *point[:axis], point[axis] + by, *point[axis + 1 :]


def _gap(
  tried: Mapping[Point, float], point: Point, axis: int, sign: int
) -> int:
  """Returns the distance to the nearest tried point in one direction, or 0."""
  offsets = (x[axis] - point[axis] for x in tried)
  on_line = (d for d in offsets if _moved(point, axis, d) in tried)
  return min((sign * d for d in on_line if sign * d > 0), default=0)


def _beyond_ties(
  tried: Mapping[Point, float], best: Point, axis: int
) -> Iterator[Point]:
  """Yields the points beyond a plateau's ends, such as an accuracy of zero."""
  line = {
    x[axis] - best[axis]: score
    for x, score in tried.items()
    if _moved(best, axis, x[axis] - best[axis]) == x
  }
  ties = [d for d, score in line.items() if score == tried[best]]
  ends = [(-min(ties), -1), (max(ties), 1)] if len(ties) > 1 else []
  for extent, sign in sorted(ends):
    if extent == max(sign * d for d in line) and extent < _PLATEAU_MAX:
      stride = _STRIDE_MAX if extent else OCTAVE
      yield _moved(best, axis, sign * (extent + stride))


def _around(
  tried: Mapping[Point, float], best: Point, units: Sequence[int]
) -> Iterator[Point]:
  """Yields the untried points around the best one, the most useful first."""
  order = list(tried)
  yield from _beyond_ties(tried, best, 0)
  for step in OCTAVE, 1:
    for axis in (k for k, unit in enumerate(units) if unit <= step):
      for sign in -1, 1:
        gap, behind = (_gap(tried, best, axis, x) for x in (sign, -sign))
        if gap > step:
          yield _moved(best, axis, sign * step * max(1, gap // (2 * step)))
        elif not gap:
          earlier = _moved(best, axis, -sign * behind)
          # Only the first value, the inner learning rate, is often far off.
          is_walking = axis == 0 and order.index(best) > order.index(earlier)
          stride = min(2 * behind, _STRIDE_MAX) if is_walking else step
          yield _moved(best, axis, sign * stride)
    if len(units) > 1 and max(units[:2]) <= step:
      for sign in 1, -1:  # The inner and the outer learning rate trade off.
        point = _moved(_moved(best, 0, sign * step), 1, -sign * step)
        if point not in tried:
          yield point
  for axis in range(1, len(units)):
    yield from _beyond_ties(tried, best, axis)


def _next(tried: Mapping[Point, float], units: Sequence[int]) -> Point | None:
  best = min(tried, key=tried.__getitem__, default=None)
  if best is not None and tried[best] < math.inf:
    return next(_around(tried, best, units), None)
  # Until a run survives, the first value falls quickly and the others slowly.
  others = -OCTAVE * max(0, len(tried) - 2)
  return -_STRIDE_MAX * len(tried), *[others] * (len(units) - 1)


def _rank(scores: Sequence[float]) -> tuple[int, float]:
  finite = [x for x in scores if x < math.inf]
  return len(scores) - len(finite), statistics.fmean(finite or [0.0])


class Search:
  """The search of one arm. Iterate over `requests`, and send it their scores."""

  def __init__(
    self, units: Sequence[int], is_allowed: Callable[[Point], bool], trials: int
  ) -> None:
    """Trains nothing.

    Args:
      units: The finest step of each value: 1, or OCTAVE for an integer.
      is_allowed: Says whether a point is within the limits. Others cost no trial.
      trials: The most points to train on the first seed.
    """
    self._units = units
    self._is_allowed = is_allowed
    self._left = trials
    self._first: dict[Point, float] = {}  # The scores on the first seed.
    self._confirmed: dict[Point, tuple[int, float]] = {}

  def requests(
    self,
  ) -> Generator[list[Request], Sequence[float], Winner | None]:
    """Yields runs that can train at once. Returns None if every point diverges."""
    refused = 0
    while self._left and (point := _next(self._first, self._units)) is not None:
      refused = 0 if (yield from self._try(point)) else refused + 1
      if refused > SEEDS and min(self._first.values()) == math.inf:
        break  # It has fallen below every limit.
    while True:
      finite = [x for x, score in self._first.items() if score < math.inf]
      if not finite:
        return None
      winner = yield from self._confirm(
        sorted(finite, key=self._first.__getitem__)
      )
      # The winner of all seeds may not be the point that the search has circled.
      missing = [x for x in self._neighbors(winner) if x not in self._first]
      if not (missing and self._left):
        is_worse = (self._is_worse(x, winner) for x in self._neighbors(winner))
        return Winner(winner, all(is_worse))
      yield from self._try(missing[0])

  def _try(
    self, point: Point
  ) -> Generator[list[Request], Sequence[float], bool]:
    if not self._is_allowed(point):
      self._first[point] = math.inf
      return False
    self._left -= 1
    (self._first[point],) = yield [(point, 0)]
    return True

  def _confirm(
    self, ranked: Sequence[Point]
  ) -> Generator[list[Request], Sequence[float], Point]:
    if len(ranked) == 1:
      return ranked[0]
    new = [x for x in ranked[:CONFIRMED] if x not in self._confirmed]
    if new:
      scores = iter((yield [(x, k) for x in new for k in range(1, SEEDS)]))
      for point in new:
        further = [next(scores) for _ in range(1, SEEDS)]
        self._confirmed[point] = _rank([self._first[point], *further])
    return min(self._confirmed, key=self._confirmed.__getitem__)

  def _neighbors(self, point: Point) -> Iterator[Point]:
    """Yields a point on each side, which was tried if any within an octave was."""
    for axis, unit in enumerate(self._units):
      for sign in -1, 1:
        gap = _gap(self._first, point, axis, sign)
        yield _moved(point, axis, sign * (gap if 0 < gap <= OCTAVE else unit))

  def _is_worse(self, other: Point, winner: Point) -> bool:
    if other in self._confirmed:
      return self._confirmed[other] > self._confirmed[winner]
    if other in self._first:
      return self._first[other] > self._first[winner]
    return not self._is_allowed(other)
