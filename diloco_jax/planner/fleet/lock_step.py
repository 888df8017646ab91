"""Islands that wait for each other at every exchange.

Everyone waits until whoever was away has done the steps that it missed. What
was done of them before counts, as it does where an island pauses. (This
framework's lock step goes on without an island whose lease has lapsed.)
"""

from collections.abc import Sequence
import math
from typing import NamedTuple

import numpy as np

from diloco_jax.planner.fleet.settings import Fleet
from diloco_jax.planner.fleet.timelines import Timeline
from diloco_jax.planner.fleet.timelines import without

SAMPLES = 20_000


class Gap(NamedTuple):
  """An island is away."""

  begin: float
  end: float
  island: int


def round_steps(fleet: Fleet, steps: int, seed: int) -> tuple[float, float]:
  """How long a round of some steps takes where nothing is interrupted.

  Step times are Gamma with the fleet's variation, each island's on its own.

  Returns:
    The mean over rounds of the slowest island's time, and of all islands', in
    step times of an island of speed 1.
  """
  speeds = np.array([fleet.speed(k) for k in range(fleet.islands)])
  took = np.full((1, fleet.islands), float(steps)) / speeds
  if fleet.step_cv:
    shape = steps / fleet.step_cv**2
    rng = np.random.default_rng(seed)
    noise = rng.gamma(shape, 1 / shape, (SAMPLES, fleet.islands))
    took = took * noise
  return float(took.max(1).mean()), float(took.mean())


def gaps(timelines: Sequence[Timeline], horizon_s: float) -> list[Gap]:
  """When islands are away, ascending."""
  found = []
  for island, timeline in enumerate(timelines):
    begins = np.append(0.0, timeline.ends).tolist()
    ends = np.append(timeline.begins, horizon_s).tolist()
    found += [
      Gap(begin, end, island)
      for begin, end in zip(begins, ends, strict=True)
      if begin < end
    ]
  return sorted(found)


def late_rounds(
  coming: list[Gap], islands: int, round_s: float, horizon_s: float
) -> tuple[np.ndarray, np.ndarray]:
  """The rounds that some island is late for, because it was away.

  A round is over when every island has worked for `round_s` since it began.

  Returns:
    [rounds] when each begins, and [rounds, islands] by how much each island
    is late.
  """
  now, following = 0.0, 0
  begins, lates = [], []
  # Gaps of islands that had done their part go on into the next round.
  left: list[Gap] = []
  while now < horizon_s:
    if not left:
      if following == len(coming):
        break
      calm = math.floor((coming[following].begin - now) / round_s)
      now += max(0, calm) * round_s
    over = now + round_s
    late, latest = [0.0] * islands, 0.0
    queue, left = left, []
    while queue or (
      following < len(coming) and coming[following].begin < over + latest
    ):
      if queue:
        gap = queue.pop(0)
      else:
        gap = coming[following]
        following += 1
      if gap.begin < over + late[gap.island]:
        late[gap.island] += max(0.0, gap.end - max(gap.begin, now))
        latest = max(latest, late[gap.island])
      else:
        left.append(gap)
    begins.append(now)
    lates.append(late)
    now = over + latest
    left = [gap for gap in left if gap.end > now]
  return np.array(begins), np.array(lates).reshape(-1, islands)


def waiting(
  timelines: Sequence[Timeline],
  round_s: float,
  horizon_s: float,
) -> tuple[Timeline, ...]:
  """The timelines less the time that islands wait for one that was away."""
  begins, lates = late_rounds(
    gaps(timelines, horizon_s), len(timelines), round_s, horizon_s
  )
  if not len(begins):
    return tuple(timelines)
  over = np.minimum(begins + round_s + lates.max(1), horizon_s)
  found = []
  for island, timeline in enumerate(timelines):
    ready = begins + round_s + lates[:, island]
    waits = ready < over
    found.append(without(timeline, ready[waits], over[waits]))
  return tuple(found)
