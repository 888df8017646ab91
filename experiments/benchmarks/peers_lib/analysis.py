"""Turns the record of a trial into estimates, and compares estimates."""

from collections.abc import Sequence
import itertools
import math
import statistics
from typing import NotRequired, TypedDict

from scipy import stats

from experiments.benchmarks.peers_lib import events as events_lib
from experiments.benchmarks.peers_lib import spec as spec_lib

WIN, TIE, LOSS = 'win', 'tie', 'loss'


class Estimate(TypedDict):
  """A mean, its 95% confidence interval and the samples behind it."""

  mean: float
  low: float
  high: float
  samples: list[float]


class KillRecord(TypedDict):
  """A `trial.Kill`."""

  victim: int
  at: float
  ended_at: float | None
  workers_mib: float
  coordinator_mib: float


class Record(TypedDict):
  """What a trial has observed; `steady` is its undisturbed time span."""

  events: list[list[events_lib.Event]]
  steady: tuple[float, float] | None
  kills: list[KillRecord]
  failure: str


class Result(TypedDict):
  """A line of the results file."""

  system: str
  size: str
  timeouts: str
  settings: dict[str, float]
  failure: str
  metrics: dict[str, Estimate]
  rejected: NotRequired[list[dict[str, object]]]
  parameters: NotRequired[int]
  commit: NotRequired[str]
  load_average: NotRequired[float]


def _variance_of_mean(samples: Sequence[float]) -> float:
  return statistics.variance(samples) / len(samples)


def estimate(
  samples: Sequence[float], baseline: Sequence[float] = ()
) -> Estimate:
  """Returns the mean of `samples`, minus the mean of `baseline` if given.

  The interval is Student's, or Welch's with a baseline. Each sequence needs at
  least two values.
  """
  groups = [samples, baseline] if baseline else [samples]
  offset = statistics.fmean(baseline) if baseline else 0.0
  mean = statistics.fmean(samples) - offset
  variance = sum(map(_variance_of_mean, groups))
  margin = 0.0
  if variance:
    freedom = 1 / sum(
      (_variance_of_mean(x) / variance) ** 2 / (len(x) - 1) for x in groups
    )
    margin = float(stats.t.ppf(0.975, freedom)) * math.sqrt(variance)
  return Estimate(
    mean=mean,
    low=mean - margin,
    high=mean + margin,
    samples=[round(x - offset, 6) for x in samples],
  )


def verdict(ours: Estimate, theirs: Estimate) -> str:
  """Compares two estimates, where lower is better."""
  if ours['high'] < theirs['low']:
    return WIN
  return LOSS if ours['low'] > theirs['high'] else TIE


def _per_step(values: Sequence[float], size: spec_lib.Size) -> list[float]:
  """Returns the increase of a counter per step, in each complete block."""
  edges = values[:: size.block][: size.blocks + 1]
  return [(b - a) / size.block for a, b in itertools.pairwise(edges)]


def _steady_metrics(record: Record, size: spec_lib.Size) -> dict[str, Estimate]:
  began, ended = record['steady']
  steady = [
    [x for x in events if x['kind'] == 'step' and began < x['t'] <= ended]
    for events in record['events']
  ]

  bare = [
    [x for x in events if x['kind'] == 'bare'] for events in record['events']
  ]

  def per_step_ms(
    phase: list[list[events_lib.Event]], clock: str
  ) -> list[float]:
    # The workers disturb each other, so together they give one sample a block.
    each = (_per_step([x[clock] for x in steps], size) for steps in phase)
    return [1000 * statistics.fmean(x) for x in zip(*each, strict=False)]

  bare_ms, step_ms = per_step_ms(bare, 't'), per_step_ms(steady, 't')
  sent = _per_step([x['bytes'] / 1e6 for x in steady[0]], size)
  first, last = steady[0][0]['t'], steady[0][-1]['t']
  syncs = [
    x['t'] for x in record['events'][0] if x.get('workers') and x['t'] > first
  ]
  intervals = [
    (b - a) * 1000 / statistics.fmean(step_ms)
    for a, b in itertools.pairwise(t for t in syncs if t <= last)
  ]
  metrics = {
    'bare_step_ms': estimate(bare_ms),
    'step_ms': estimate(step_ms),
    'overhead_ms': estimate(step_ms, bare_ms),
    'cpu_overhead_ms': estimate(
      per_step_ms(steady, 'cpu_s'), per_step_ms(bare, 'cpu_s')
    ),
    'megabytes_per_step': estimate(sent),
  }
  if len(intervals) > 1:
    metrics['steps_between_syncs'] = estimate(intervals)
  return metrics


def _gaps(times: list[float], kill: KillRecord) -> list[float]:
  """Returns the intervals from the one that the kill interrupted onwards."""
  window = [max(t for t in times if t <= kill['at'])]
  window += [t for t in times if kill['at'] < t <= kill['ended_at']]
  return [b - a for a, b in itertools.pairwise(window)]


def _kill_metrics(
  record: Record, kill: KillRecord, step_s: float
) -> dict[str, float]:
  """Returns what one kill has cost, given the undisturbed step time."""
  victim = record['events'][kill['victim']]
  survivor = record['events'][1 - kill['victim']]
  gaps = _gaps(events_lib.times(survivor, 'step'), kill)
  syncs = [x['t'] for x in survivor if x.get('workers')]

  def first(kind: str) -> float:
    return min(t for t in events_lib.times(victim, kind) if t > kill['at'])

  return {
    'stall_s': max(gaps) - step_s,
    'lost_s': sum(gaps) - len(gaps) * step_s,
    'sync_gap_s': max(_gaps(syncs, kill)),
    'rejoin_s': events_lib.rejoined_at(victim, kill['at']) - kill['at'],
    **{f'{x}_s': first(x) - kill['at'] for x in ('imported', 'built', 'ready')},
    'memory_mib': kill['workers_mib'] + kill['coordinator_mib'],
    'workers_mib': kill['workers_mib'],
    'coordinator_mib': kill['coordinator_mib'],
  }


def summarize(record: Record, size: spec_lib.Size) -> dict[str, Estimate]:
  """Returns the metrics of a trial.

  A trial that failed has no metrics of kills, because the mean of only those
  from which it recovered would be too low.
  """
  if record['steady'] is None:
    return {}
  metrics = _steady_metrics(record, size)
  if not record['failure']:
    step_s = metrics['step_ms']['mean'] / 1000
    kills = [_kill_metrics(record, x, step_s) for x in record['kills']]
    metrics |= {name: estimate([x[name] for x in kills]) for name in kills[0]}
  return metrics
