"""A method on a fleet for some days: how much of the chips' time counts."""

from collections.abc import Sequence
import dataclasses

import numpy as np

from diloco_jax.planner.fleet import lock_step
from diloco_jax.planner.fleet import timelines as timelines_lib
from diloco_jax.planner.fleet import utilisation
from diloco_jax.planner.fleet.settings import ANY_LINK
from diloco_jax.planner.fleet.settings import BITS
from diloco_jax.planner.fleet.settings import DECOUPLED
from diloco_jax.planner.fleet.settings import ELASTIC
from diloco_jax.planner.fleet.settings import Fleet
from diloco_jax.planner.fleet.settings import Job
from diloco_jax.planner.fleet.settings import Link
from diloco_jax.planner.fleet.settings import Method
from diloco_jax.planner.fleet.timelines import Timeline


@dataclasses.dataclass(frozen=True)
class Outcome:
  """Means over the time simulated; shares are between 0 and 1."""

  goodput: float  # chip time in steps that count, of all chip time
  uptime: float  # time in which some island works
  quorate: float  # time in which a whole quorum works; K = 0: all islands
  utilisation: float  # computing, where nothing is interrupted
  interruptions: int  # that made an island pause or restart
  standstills: int  # times that the job as a whole stopped
  lost_steps: float  # inner steps of islands, made in vain
  participating: float  # islands that work
  staleness_steps: float  # between the capture of a fragment and its adoption
  period: float  # H, or more where the links are too slow for it
  gbit_s: float  # that an island sends, and receives, while it is there
  timelines: tuple[Timeline, ...] = dataclasses.field(repr=False)


def working(
  timelines: Sequence[Timeline], horizon_s: float
) -> tuple[np.ndarray, np.ndarray]:
  """How many islands work: (moments at which it changes, number from then)."""
  begins = np.concatenate([x.begins for x in timelines])
  ends = np.concatenate([x.ends for x in timelines])
  moments = np.concatenate([[0.0], begins, ends, [horizon_s]])
  changes = np.concatenate(
    [[0], np.ones(len(begins), int), -np.ones(len(ends), int), [0]]
  )
  order = np.argsort(moments, kind='stable')
  return moments[order], np.cumsum(changes[order])


def presence(
  timelines: Sequence[Timeline], least: int, horizon_s: float
) -> tuple[float, int]:
  """Share of time with so many islands at work, and how often it ended."""
  moments, count = working(timelines, horizon_s)
  spans = np.diff(moments)
  # Spans without length are two changes at the same moment.
  there = (count[:-1] >= least)[spans > 0]
  share = float(spans[spans > 0][there].sum() / horizon_s)
  return share, int(np.sum(there[:-1] & ~there[1:]))


def exchange_s(job: Job, method: Method, link: Link) -> float:
  """From the capture of a fragment to its merged value, without waiting."""
  size = job.parameters / method.fragments
  took = 2 * link.latency_s + 4 * size / (link.merge_gb_s * 1e9)
  if link.gbit_s:
    took += 2 * size * BITS[method.codec] / (link.gbit_s * 1e9)
  return took


def possible_period(job: Job, method: Method, link: Link) -> float:
  """H, or what slow links make of it where nobody waits.

  Up to max(1, τ) rounds are in flight, so that a fragment is merged again
  after P rounds ÷ max(1, τ) at the earliest; and no link carries more than it
  can.
  """
  steps = exchange_s(job, method, link) / job.step_s
  found = max(method.period, method.fragments * steps / max(1, method.overlap))
  if link.gbit_s:
    bits = job.parameters * BITS[method.codec]
    found = max(found, bits / (link.gbit_s * 1e9) / job.step_s)
  return float(found)


def draw(
  fleet: Fleet, job: Job, horizon_s: float, seed: int
) -> tuple[Timeline, ...]:
  """When each island of a fleet is there."""
  rng = np.random.default_rng([seed, fleet.islands, fleet.chips])
  return tuple(
    timelines_lib.draw(
      fleet,
      fleet.chips / fleet.islands,
      fleet.elastic,
      horizon_s,
      job.keep_every_s or job.step_s,
      rng,
    )
    for _ in range(fleet.islands)
  )


def _cut_off(
  timelines: tuple[Timeline, ...],
  method: Method,
  regions: int,
  cut_s: float,
  horizon_s: float,
) -> tuple[Timeline, ...]:
  """One region is out of reach for a while, from the middle on.

  Its island works on where nobody waits for it. An elastic data-parallel job
  goes on without its chips; others wait.
  """
  if not cut_s or method.name == DECOUPLED:
    return timelines
  begin = horizon_s / 2
  end = min(begin + cut_s, horizon_s)
  first = timelines_lib.without(
    timelines[0], np.array([begin]), np.array([end])
  )
  if method.name == ELASTIC:
    inside = timelines_lib.without(
      timelines[0], np.array([0.0, end]), np.array([begin, horizon_s])
    )
    inside = inside._replace(capacity=inside.capacity * (1 - 1 / regions))
    first = timelines_lib.joined(first, inside)
  return (first, *timelines[1:])


def simulate(
  fleet: Fleet,
  job: Job,
  method: Method,
  link: Link = ANY_LINK,
  *,
  horizon_s: float,
  seed: int = 0,
) -> Outcome:
  """One run. The same seed is the same run.

  A data-parallel job has the chips of all islands, and their links between
  them.
  """
  whole = fleet
  if method.together:
    whole = dataclasses.replace(
      fleet, islands=1, elastic=method.name == ELASTIC
    )
  timelines = _cut_off(
    draw(whole, job, horizon_s, seed),
    method, fleet.islands, link.cut_s, horizon_s,
  )  # fmt: skip
  return outcome(fleet, job, method, link, timelines, horizon_s, seed)


def outcome(
  fleet: Fleet,
  job: Job,
  method: Method,
  link: Link,
  timelines: tuple[Timeline, ...],
  horizon_s: float,
  seed: int = 0,
) -> Outcome:
  """What the method makes of islands that are there at these times."""
  if method.name == DECOUPLED:
    computing = 1.0
    period = possible_period(job, method, link)
    staleness = exchange_s(job, method, link) / job.step_s
  else:
    slowest, mean = lock_step.round_steps(fleet, method.round_steps, seed)
    at_work = utilisation.utilisation(job, method, link)
    computing = at_work * mean / slowest
    period, staleness = float(method.period), float(method.overlap)
  if method.lock_step:
    round_s = slowest * job.step_s / at_work
    timelines = lock_step.waiting(timelines, round_s, horizon_s)
  present_s = [float((x.ends - x.begins).sum()) for x in timelines]
  work_s = [float(((x.ends - x.begins) * x.capacity).sum()) for x in timelines]
  uptime, standstills = presence(timelines, 1, horizon_s)
  quorum = method.quorum or len(timelines)
  bits = job.parameters * BITS[method.codec]
  return Outcome(
    goodput=computing * sum(work_s) / (len(timelines) * horizon_s),
    uptime=uptime,
    quorate=presence(timelines, quorum, horizon_s)[0],
    utilisation=computing,
    interruptions=sum(x.interruptions for x in timelines),
    standstills=standstills,
    lost_steps=sum(x.lost_s for x in timelines) / job.step_s,
    participating=sum(present_s) / horizon_s,
    staleness_steps=staleness,
    period=period,
    gbit_s=computing * bits / (period * job.step_s) / 1e9,
    timelines=timelines,
  )
