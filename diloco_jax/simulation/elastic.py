"""What the islands of a run would do as one synchronous job, for comparison.

Every step waits for the slowest and for an all-reduce. When an island dies the
job notices, forms its groups anew without it and goes on from its last
checkpoint; when the island is back, the groups are formed anew once more.
"""

from collections.abc import Iterator
import dataclasses
import random

from diloco_jax.chaos import plan
from diloco_jax.runtimes.virtual.engine.compute import ComputeSettings
from diloco_jax.runtimes.virtual.engine.compute import StepTimes


@dataclasses.dataclass(frozen=True)
class ElasticSettings:
  """Seconds of virtual time, unless said otherwise."""

  all_reduce_s: float = 0.0  # of all gradients, each step
  notice_s: float = 10.0  # until a death ends the collective
  regroup_s: float = 20.0  # to form the groups and load a checkpoint
  away_s: float = 10.0  # until a dead island could take part again
  checkpoint_steps: int = 50  # steps between two checkpoints


@dataclasses.dataclass(frozen=True)
class Step:
  """One finished optimizer step."""

  number: int  # of the parameters' history; falls where steps are lost
  at: float
  islands: int  # whose batches are in it


def steps(
  compute: ComputeSettings,
  settings: ElasticSettings,
  *,
  islands: int,
  count: int,
  faults: tuple[plan.Fault, ...] = (),
  seed: int = 0,
) -> Iterator[Step]:
  """Every step until `count` are made, those that are made again included.

  Args:
    compute: how long the islands' own steps take.
    settings: of the synchronous job.
    islands: when all are there.
    count: optimizer steps wanted.
    faults: those that end an island's process; others are not looked at.
    seed: of the noise.
  """
  times = [
    StepTimes(compute, k, random.Random(f'elastic/{seed}/{k}'))
    for k in range(islands)
  ]
  deaths = sorted(x.at for x in faults if x.kind == plan.CRASH_ISLAND)
  back: list[float] = []  # when dead islands could take part again
  now, number = 0.0, 0
  while number < count:
    there = islands - len(back)
    if back and back[0] <= now:
      back.pop(0)
      now += settings.regroup_s
      continue
    took = max(x.next_s(now) for x in times[: max(1, there)])
    took += settings.all_reduce_s
    if deaths and deaths[0] < now + took:
      died = max(now, deaths.pop(0))
      now = died + settings.notice_s + settings.regroup_s
      if settings.away_s > settings.notice_s:
        back.append(died + settings.away_s)
      number -= number % settings.checkpoint_steps
      continue
    now += took
    number += 1
    yield Step(number, now, there)
