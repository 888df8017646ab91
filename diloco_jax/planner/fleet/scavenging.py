"""Extra chips that are there for a part of a run: how much sooner it ends."""

import dataclasses

import numpy as np


@dataclasses.dataclass(frozen=True)
class Extra:
  """Capacity beside that of a fleet."""

  share: float = 0.0  # extra chips ÷ the fleet's own
  from_work: float = 0.5  # share of the run's work that is done without it
  stays_h: float = 1.0  # mean hours until some of it goes and other comes
  # Hours for which a data-parallel job would pause at such a change if it
  # moved all its state; what moves is the extra chips' share of it. The
  # default fits published times, see experiments/studies/fleet/scavenging.
  move_all_h: float = 2.125


def hours_for(
  work_h: float, extra: Extra, together: bool, rng: np.random.Generator
) -> float:
  """Hours until work is done that the fleet alone does in `work_h`.

  Args:
    work_h: hours.
    extra: beside the fleet.
    together: all wait for each change, as in a data-parallel job.
    rng: of the changes.
  """
  before = work_h * extra.from_work
  left = work_h - before
  now = before
  speed = 1 + extra.share
  pause_h = extra.move_all_h * extra.share / speed if together else 0.0
  while left > 0:
    until_change = rng.exponential(extra.stays_h)
    if until_change * speed >= left:
      return now + left / speed
    now += until_change + pause_h
    left -= until_change * speed
  return now
