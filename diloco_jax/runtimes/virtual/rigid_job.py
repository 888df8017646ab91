"""Turns the workers of a data-parallel job into the one island of virtual time.

The job is down while any worker is down, and each step waits for the slowest worker
and for a ring all-reduce over the slowest link.
"""

from collections.abc import Iterable, Sequence
import math

from diloco_jax.chaos import plan
from diloco_jax.runtimes.virtual.engine.network import LinkSpeed

_ENDS_PROCESS = (plan.CRASH_ISLAND, plan.LEAVE, plan.JOIN_LATE)
_STOPS_JOB = (*_ENDS_PROCESS, plan.PAUSE, plan.PARTITION)


def step_s(
  compute_s: float, links: Sequence[LinkSpeed], size: int, all_reduce: str
) -> float:
  """Returns the time of a step, including the all-reduce of `size` values."""
  rate = min((x for y in links for x in (y.up, y.down) if x), default=math.inf)
  chunk_s = size / len(links) / rate
  latency_s = max(x.latency_s for x in links)
  hops = 2 * (len(links) - 1)
  if all_reduce == 'overlapped_bf16':
    return max(compute_s, hops * (latency_s + chunk_s / 2))
  return compute_s + hops * (latency_s + chunk_s)


def _overlapping(faults: Iterable[plan.Fault]) -> list[list[plan.Fault]]:
  groups: list[list[plan.Fault]] = []
  end = -math.inf
  for fault in sorted(faults):
    if fault.at > end:
      groups.append([])
    groups[-1].append(fault)
    end = max(end, fault.at + fault.lasts)
  return groups


def outages(faults: Iterable[plan.Fault]) -> tuple[plan.Fault, ...]:
  """Returns one fault of the job for each stretch in which a worker is down."""
  found = []
  for group in _overlapping(x for x in faults if x.kind in _STOPS_JOB):
    start = group[0].at
    outage = plan.Fault(start, plan.PAUSE, 0, plan.ends_at(group) - start)
    if any(x.kind in _ENDS_PROCESS for x in group):
      # The checkpoints are on shared storage, so no crash loses them.
      outage = outage._replace(kind=plan.CRASH_ISLAND, how='checkpoint')
    found.append(outage)
  return tuple(found)


def first_loss(faults: Iterable[plan.Fault]) -> plan.Fault | None:
  """Returns the first fault after which a worker never returns."""
  return min(
    (x for x in faults if x.how == 'never' and x.kind in _ENDS_PROCESS),
    default=None,
  )
