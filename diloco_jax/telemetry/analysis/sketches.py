"""Curves, quantiles and timelines in memory that does not grow with a run.

Each is exact until it is full, so only a long run sees an approximation.
"""

import collections
from collections.abc import Iterable
import math

import numpy as np

from diloco_jax.telemetry.jsonl import Row

BINS_MAX = 198  # With the newest row, a chart need not thin them again.
QUANTILE_ERROR = 0.005  # Relative.
GAPS_MIN = 256
GAPS_MAX = 8192
_PENDING_MAX = 128
_NEW_VALUES_MAX = 1024
_NEIGHBORS = 5  # On each side of a bin.
_SPIKE_FACTOR = 3.0
# Of other fields, a bin reports the mean or a spike.
_SUMMED = ('steps', 'row_tokens')
_MAXIMIZED = (
  't_s', 'step', 'global_step', 'tokens', 'bytes_up', 'bytes_down', 'line',
  'exchange_s', 'final',
)  # fmt: skip
# The sum, the count, the minimum and the maximum of a bin.
_EMPTY = np.array([0.0, 0.0, math.inf, -math.inf])
_REDUCTIONS = (np.add, np.add, np.minimum, np.maximum)


def _numbers(rows: list[Row], name: str) -> np.ndarray:
  """Returns a field of each row, with NaN for what is not a number."""
  values = [row.get(name) for row in rows]
  return np.array(
    [x if isinstance(x, (float, int)) else math.nan for x in values], float
  )


def _stands_out(excess: np.ndarray) -> np.ndarray:
  padded = np.pad(np.nan_to_num(excess), _NEIGHBORS, mode='reflect')
  windows = np.lib.stride_tricks.sliding_window_view(padded, 2 * _NEIGHBORS + 1)
  return np.asarray(excess > _SPIKE_FACTOR * np.sort(windows)[:, _NEIGHBORS])


class Curves:
  """The numeric fields of a sequence of rows, in bins of consecutive rows.

  Attributes:
    count: The number of rows so far.
    last: The newest row.
  """

  def __init__(self, *prefixes: str) -> None:
    """Keeps the fields whose names have one of the prefixes, or else all."""
    self.count = 0
    self.last: Row = {}
    self._prefixes = prefixes or ('',)
    self._width = 1  # Rows per bin. It doubles when the bins run out.
    self._bins: dict[str, np.ndarray] = {}
    self._pending: list[Row] = []  # NumPy bins many rows at once.

  def add(self, row: Row) -> None:
    self.count += 1
    self.last = row
    self._pending.append(row)
    if len(self._pending) >= _PENDING_MAX:
      self._flush()

  @property
  def is_thinned(self) -> bool:
    return self.count > BINS_MAX

  def _flush(self) -> None:
    while self.count > self._width * BINS_MAX:
      self._width *= 2
      for bins in self._bins.values():
        for own, reduce, empty in zip(bins, _REDUCTIONS, _EMPTY, strict=True):
          own[: BINS_MAX // 2] = reduce(own[::2], own[1::2])
          own[BINS_MAX // 2 :] = empty
    rows = self._pending
    self._pending = []
    indices = np.arange(self.count - len(rows), self.count) // self._width
    for name in sorted(set().union(*rows)):
      if not name.startswith(self._prefixes):
        continue
      if name not in self._bins:
        self._bins[name] = np.tile(_EMPTY[:, None], BINS_MAX)
      values = _numbers(rows, name)
      known = np.isfinite(values)
      where = indices[known]
      values = values[known]
      total, count, low, high = self._bins[name]
      np.add.at(total, where, values)
      np.add.at(count, where, 1.0)
      np.minimum.at(low, where, values)
      np.maximum.at(high, where, values)

  def column(self, name: str, *, spikes: bool = True) -> np.ndarray:
    """Returns a field's value in each bin, or NaN where it has none.

    With `spikes`, an extreme value replaces the mean if it is much further from
    it than is usual in the neighboring bins.
    """
    self._flush()
    used = -(-self.count // self._width)
    if name not in self._bins:
      return np.full(used, math.nan)
    bins = self._bins[name][:, :used]
    total, count, low, high = np.where(bins[1] > 0, bins, math.nan)
    if name in (*_SUMMED, *_MAXIMIZED):
      return np.asarray(total if name in _SUMMED else high)
    mean: np.ndarray = total / count
    if not (spikes and self.is_thinned):
      return mean
    extreme = np.where(high - mean >= 0.999 * (mean - low), high, low)
    return np.where(_stands_out(abs(extreme - mean)), extreme, mean)

  def rows(self, *names: str, only_full: bool = False) -> list[Row]:
    """Returns a row for each bin, and ends with the newest values.

    Args:
      *names: The fields to return; by default, all.
      only_full: Whether to return only the bins that get no more rows.
    """
    self._flush()
    names = names or tuple(self._bins)
    columns = (
      [None if math.isnan(x) else x for x in self.column(name).tolist()]
      for name in names
    )
    rows = [
      dict(zip(names, x, strict=True)) for x in zip(*columns, strict=True)
    ]
    if only_full:
      return rows[: self.count // self._width]
    if (self.count - 1) % self._width:
      rows.append({x: 0 if x in _SUMMED else self.last.get(x) for x in names})
    return rows


class Quantiles:
  """The distribution of positive values, to within `QUANTILE_ERROR`."""

  def __init__(self, parts: Iterable['Quantiles'] = ()) -> None:
    self._counts: collections.Counter[float] = collections.Counter()
    self._limit = _NEW_VALUES_MAX
    for part in parts:
      self._counts.update(part._counts)

  def add(self, value: float, times: int = 1) -> None:
    counts = self._counts
    counts[value] = counts.get(value, 0) + times
    if len(counts) > self._limit:
      self._round()

  def _round(self) -> None:
    width = 2 * math.log1p(QUANTILE_ERROR)
    rounded: collections.Counter[float] = collections.Counter()
    for x, count in self._counts.items():
      rounded[math.exp(round(math.log(x) / width) * width) if x > 0 else 0] += (
        count
      )
    self._counts = rounded
    self._limit = len(rounded) + _NEW_VALUES_MAX

  def at(self, share: float) -> float | None:
    """Returns what `np.quantile` would, or None if there are no values."""
    if not self._counts:
      return None
    values = sorted(self._counts)
    ranks = np.cumsum([self._counts[x] for x in values])
    rank = share * int(ranks[-1] - 1)
    low, high = np.searchsorted(
      ranks, [math.floor(rank), math.ceil(rank)], 'right'
    )
    return float(values[low] * (1 - rank % 1) + values[high] * (rank % 1))


def union(spans: np.ndarray) -> np.ndarray:
  """Sorts spans of shape [2, n], and joins those that overlap."""
  begins, ends = spans[:, np.argsort(spans[0], kind='stable')]
  ends = np.maximum.accumulate(ends)
  return _split(begins, ends, np.flatnonzero(begins[1:] > ends[:-1]))


def _split(
  begins: np.ndarray, ends: np.ndarray, gaps: np.ndarray
) -> np.ndarray:
  """Joins sorted spans, except after those with the indices `gaps`."""
  return np.stack(
    [np.append(begins[:1], begins[gaps + 1]), np.append(ends[gaps], ends[-1:])]
  )


class Timeline:
  """The times at which something happened, as spans with gaps between them.

  It keeps the `GAPS_MIN` longest gaps, and up to `GAPS_MAX` that are several
  times as long as the usual one.
  """

  def __init__(self) -> None:
    self._spans = np.zeros((2, 0))
    self._times: list[float] = []
    self._kept = GAPS_MIN

  def add(self, t_s: float) -> None:
    self._times.append(t_s)
    if len(self._times) < _NEW_VALUES_MAX:
      return
    intervals = np.diff(self._times)
    pauses = np.count_nonzero(intervals > _SPIKE_FACTOR * np.median(intervals))
    self._kept = min(GAPS_MAX, self._kept + int(pauses))
    begins, ends = self.spans()
    longest = np.argsort(begins[1:] - ends[:-1], kind='stable')[-self._kept :]
    self._spans = _split(begins, ends, np.sort(longest))
    self._times = [t_s]

  def spans(self) -> np.ndarray:
    """Returns the ascending begins and ends, with shape [2, n]."""
    return union(np.hstack([self._spans, [self._times, self._times]]))
