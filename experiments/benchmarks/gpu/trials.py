"""Chooses the next trials of the comparison of methods from the rows so far.

Each method is tried at its default learning rate, and at half and twice that rate. The
search goes on by factors of two until the best rate has a worse one on both sides. The
winner and the default are then repeated with a second seed, and the winner on a trace.
"""

from collections.abc import Iterable, Iterator, Sequence
import math
import os
from typing import NamedTuple

from diloco_jax.telemetry.jsonl import Row

METHODS = (
  'decoupled_muloco',
  'parallel_muon',
  'decoupled_diloco',
  'parallel_adamw',
)
FIXED, SPOT = 'fixed', 'spot'
TRACE_VARIABLE = 'GPU_TRACE'
POWER_MAX = 5


class Trial(NamedTuple):
  """A run at 2**power times the method's default learning rates."""

  method: str
  power: int
  seed: int = 0
  pool: str = FIXED

  @classmethod
  def parse(cls, words: Sequence[str]) -> 'Trial':
    method, factor, seed, pool = words
    return cls(method, round(math.log2(float(factor))), int(seed), pool)

  @property
  def words(self) -> tuple[str, ...]:
    return self.method, f'{2.0**self.power:g}', str(self.seed), self.pool


def losses(rows: Iterable[Row]) -> dict[Trial, float]:
  """Returns the held-out loss of each finished trial; infinite if it diverged."""
  found = {
    Trial(*(x[k] for k in Trial._fields)): float(x['eval_loss'])
    for x in rows
    if x['part'] == 'study' and 'eval_loss' in x
  }
  return {k: x if math.isfinite(x) else math.inf for k, x in found.items()}


def best(method: str, known: dict[Trial, float]) -> Trial:
  own = (x for x in known if x == Trial(method, x.power))
  return min(own, key=known.__getitem__, default=Trial(method, 0))


def _wanted(known: dict[Trial, float]) -> Iterator[Trial]:
  bracketed = []
  for method in METHODS:
    winner = best(method, known)
    powers = [0, -1, 1, winner.power - 1, winner.power + 1]
    needed = [Trial(method, x) for x in powers if abs(x) <= POWER_MAX]
    yield from needed
    if known.keys() >= set(needed):
      bracketed.append(winner)
  for winner in bracketed:
    yield winner._replace(seed=1)
    yield winner._replace(seed=1, power=0)
  if os.environ.get(TRACE_VARIABLE):
    yield from (x._replace(pool=SPOT) for x in bracketed)


def pending(rows: Iterable[Row]) -> list[Trial]:
  """Returns the trials that can be run next, the most important first."""
  known = losses(rows)
  return [x for x in dict.fromkeys(_wanted(known)) if x not in known]
