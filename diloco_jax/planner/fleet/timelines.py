"""When one island works: interruptions, pauses, restarts.

The interruptions of many chips, each Poisson, are together a Poisson process
with the sum of their rates. So the cost of a run grows with the number of
interruptions and not with that of the chips.
"""

import functools
import heapq
import math
from typing import NamedTuple

import numpy as np

from diloco_jax.planner.fleet.settings import Fleet


class Timeline(NamedTuple):
  """Spans of work that counts, of one island, in seconds."""

  begins: np.ndarray  # [spans]
  ends: np.ndarray  # [spans]
  capacity: np.ndarray  # [spans], share of the island's chips
  interruptions: int
  lost_s: float  # of work that was interrupted before it was kept


@functools.cache
def recovery_mean(k: float, a: float) -> float:
  """Mean of an exponentiated Weibull of scale 1, by its quantiles."""
  shares = (np.arange(20_000) + 0.5) / 20_000
  return float(np.mean((-np.log1p(-(shares ** (1 / a)))) ** (1 / k)))


def recoveries(
  fleet: Fleet, mean_s: float, count: int, rng: np.random.Generator
) -> np.ndarray:
  """Times until something is back: exponentiated Weibull with this mean."""
  if not mean_s:
    return np.zeros(count)
  k, a = fleet.recovery_k, fleet.recovery_a
  shares = rng.random(count) ** (1 / a)
  scale = mean_s / recovery_mean(k, a)
  return scale * (-np.log1p(-shares)) ** (1 / k)


def interruptions(
  fleet: Fleet, chips: float, horizon_s: float, rng: np.random.Generator
) -> np.ndarray:
  """Moments at which some chip of so many is interrupted."""
  count = rng.poisson(horizon_s * chips / fleet.chip_mtbi_s)
  return np.sort(rng.uniform(0.0, horizon_s, count))


def _timeline(
  spans: list[tuple[float, float, float, bool]], keep_s: float
) -> Timeline:
  """Spans (begin, end, capacity, interrupted) less what was not kept."""
  begins, ends, capacity, struck = np.array(spans, float).reshape(-1, 4).T
  lost = np.where(struck, (ends - begins) % keep_s, 0.0)
  return Timeline(
    begins, ends - lost, capacity, int(struck.sum()), float(lost.sum())
  )


def restarting(
  strikes: np.ndarray, outages_s: np.ndarray, horizon_s: float, keep_s: float
) -> Timeline:
  """An island that stands still after each interruption.

  What strikes while it stands still is dealt with on the way.

  Args:
    strikes: [n] moments, ascending.
    outages_s: [n] how long it stands still.
    horizon_s: the end.
    keep_s: work is kept this often.
  """
  spans, now = [], 0.0
  for strike, outage_s in zip(
    strikes.tolist(), outages_s.tolist(), strict=True
  ):
    if strike >= now:
      spans.append((now, strike, 1.0, True))
      now = strike + outage_s
  if now < horizon_s:
    spans.append((now, horizon_s, 1.0, False))
  return _timeline(spans, keep_s)


def elastic(
  strikes: np.ndarray,
  away_s: np.ndarray,
  horizon_s: float,
  keep_s: float,
  *,
  slices: int,
  reconfigure_s: float,
  rejoin_within_s: float,
) -> Timeline:
  """An island that goes on without the slices that are away.

  Every pause also deals with what was interrupted or came back meanwhile.

  Args:
    strikes: [n] moments, ascending.
    away_s: [n] until the interrupted slice is back.
    horizon_s: the end.
    keep_s: work is kept this often.
    slices: of the whole island.
    reconfigure_s: a pause.
    rejoin_within_s: a slice that is back is taken in so much later, if no
      interruption makes a pause before.
  """
  moments = [*strikes.tolist(), math.inf]
  durations = away_s.tolist()
  spans, now, next_strike = [], 0.0, 0
  away: list[float] = []  # when each is back
  while now < horizon_s:
    there = max(0, slices - len(away))
    rejoin = math.inf
    if away:
      rejoin = away[0] + (rejoin_within_s if there else 0.0)
    strike = moments[next_strike]
    end = min(strike, rejoin, horizon_s)
    if there:
      spans.append((now, end, there / slices, end == strike))
    now = end + reconfigure_s
    while moments[next_strike] <= now:
      heapq.heappush(away, moments[next_strike] + durations[next_strike])
      next_strike += 1
    while away and away[0] <= now:
      heapq.heappop(away)
  return _timeline(spans, keep_s)


def without(
  timeline: Timeline, begins: np.ndarray, ends: np.ndarray
) -> Timeline:
  """A timeline less some times, which are ascending and apart."""
  edges = [len(timeline.begins)] * 2 + [len(begins)] * 2
  moments = np.concatenate([timeline.begins, timeline.ends, begins, ends])
  order = np.argsort(moments, kind='stable')
  moments = moments[order]
  works = np.cumsum(np.repeat([1, -1, 0, 0], edges)[order])
  taken = np.cumsum(np.repeat([0, 0, 1, -1], edges)[order])
  there = (works > 0) & (taken == 0)
  at = np.flatnonzero(there[:-1] & (np.diff(moments) > 0))
  span = np.searchsorted(timeline.begins, moments[at], 'right') - 1
  return timeline._replace(
    begins=moments[at],
    ends=moments[at + 1],
    capacity=timeline.capacity[span],
  )


def joined(one: Timeline, other: Timeline) -> Timeline:
  """Both, whose spans are apart."""
  begins = np.concatenate([one.begins, other.begins])
  order = np.argsort(begins, kind='stable')
  return one._replace(
    begins=begins[order],
    ends=np.concatenate([one.ends, other.ends])[order],
    capacity=np.concatenate([one.capacity, other.capacity])[order],
  )


def draw(
  fleet: Fleet,
  chips: float,
  is_elastic: bool,
  horizon_s: float,
  keep_s: float,
  rng: np.random.Generator,
) -> Timeline:
  """The timeline of an island of so many chips."""
  strikes = interruptions(fleet, chips, horizon_s, rng)
  slices = max(1, round(chips / fleet.slice_chips))
  if not is_elastic or slices == 1:
    outages_s = recoveries(fleet, fleet.restart_s, len(strikes), rng)
    return restarting(strikes, outages_s, horizon_s, keep_s)
  return elastic(
    strikes,
    recoveries(fleet, fleet.away_s, len(strikes), rng),
    horizon_s,
    keep_s,
    slices=slices,
    reconfigure_s=fleet.reconfigure_s,
    rejoin_within_s=fleet.rejoin_within_s,
  )
