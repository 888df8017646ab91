"""The curves and limits that the status page had up to version 0.5.0."""

import itertools

POINTS_MAX = 400  # kept; then two become one
Values = tuple[float | None, ...]


class Curve:
  """Values over time, one point for each slot of time.

  When there are too many points, neighbours are put together and slots become
  twice as long. Points are numbered, so that a reader can ask for new ones.
  """

  def __init__(self, *, keeps_last: bool = False) -> None:
    """`keeps_last`: a slot has its last values, for totals; else the means."""
    self._keeps_last = keeps_last
    self._slot_s = 1.0
    self._until_s = -1.0  # end of the open slot
    self._open: list[tuple[float, Values]] = []
    self._points: list[tuple[int, float, Values]] = []

  def add(self, t_s: float, *values: float | None, number: int) -> None:
    """One more reading.

    Args:
      t_s: seconds since the run's start.
      values: as many as before; None where unknown.
      number: of the point that this reading may complete; it only grows.
    """
    if self._open and t_s >= self._until_s:
      self.close_slot(number)
    if not self._open:
      self._until_s = t_s + self._slot_s
    self._open.append((t_s, values))

  def close_slot(self, number: int) -> None:
    """Make a point of what is there: nothing more may come."""
    if not self._open:
      return
    times, values = zip(*self._open, strict=True)
    self._points.append((number, times[-1], self._folded(values)))
    self._open = []
    if len(self._points) > POINTS_MAX:
      self._halve()

  def since(self, number: int) -> list[list[float | None]]:
    """[t_s, *values] of every point with a larger number."""
    first = len(self._points)
    while first and self._points[first - 1][0] > number:
      first -= 1
    return [[round(t_s, 2), *values] for _, t_s, values in self._points[first:]]

  def _folded(self, readings: tuple[Values, ...]) -> Values:
    if self._keeps_last:
      return readings[-1]
    columns = zip(*readings, strict=True)
    return tuple(_mean([x for x in column if x is not None])
                 for column in columns)  # fmt: skip

  def _halve(self) -> None:
    self._slot_s *= 2
    halves = itertools.zip_longest(self._points[::2], self._points[1::2])
    self._points = [
      one if two is None else (two[0], two[1], self._folded((one[2], two[2])))
      for one, two in halves
    ]


def _mean(values: list[float]) -> float | None:
  if not values:
    return None
  return float(f'{sum(values) / len(values):.6g}')  # no more is drawn


NAMES: dict[str, dict[str, object]] = {
  'status.dashboard': {
    'Curve': Curve,
    'POINTS_MAX': POINTS_MAX,
    'Values': Values,
  },
  'status.fault_history': {
    'ABOUT': (
      'joined',
      'readmitted',
      'lapsed',
      'left',
      'finished',
      'preempted',
    ),
    'COST_SHARE': 0.005,
    'LINES_MAX': 20_000,
  },
}
