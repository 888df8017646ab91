"""Chooses the island whose model state a run keeps.

Model state is never merged, so a corrupt batch stays in it even if the syncer
rejects the island's update. That shows in the island's training loss. An island
is *healthy* unless its recent loss is more than twice that of another one. Only
islands with at least half of the most steps count, because the state of an
island that has left or mostly idles does not fit the parameters.

A higher loss can also come from harder data. An island that has learned and has had
no setback is therefore not compared with those that have fallen behind it.
"""

from collections.abc import Mapping
import math
from typing import NamedTuple

from diloco_jax.protocol.syncer import schedule
from diloco_jax.protocol.syncer.guard import deviation

_LEVEL = 0.9  # With a smaller share of another's steps, an island is behind it.


class Trend(NamedTuple):
  """An island's steps, and its training loss: a moving average, first and lowest."""

  steps: int = 0
  loss: float | None = None
  first: float = -math.inf
  best: float = math.inf

  def after(self, step: int, loss: float) -> 'Trend':
    """Returns the trend after a step with a finite loss."""
    mean = schedule.moving(self.loss, loss, deviation.LOSS_DECAY)
    first = loss if self.loss is None else self.first
    return Trend(step, mean, first, min(self.best, mean))


def _is_far_above(loss: float, other: float) -> bool:
  return loss > other + abs(other)


def _is_worse(own: Trend, other: Trend) -> bool:
  if own.loss is None or other.loss is None:
    return False
  has_learned = _is_far_above(own.first, own.loss)
  is_steady = has_learned and not _is_far_above(own.loss, own.best)
  if is_steady and other.steps < _LEVEL * own.steps:
    return False
  return _is_far_above(own.loss, other.loss)


def healthy(islands: Mapping[int, Trend]) -> list[int]:
  """Returns the healthy islands, beginning with those that have the most steps."""
  most = max((x.steps for x in islands.values()), default=0)
  advanced = {k: x for k, x in islands.items() if 2 * x.steps >= most}
  losses = [x.loss for x in advanced.values() if x.loss is not None]
  lowest = min(losses, default=0.0)
  # Most islands are near the lowest loss, which saves comparing all pairs.
  found = [
    k
    for k, x in advanced.items()
    if x.loss is None
    or not _is_far_above(x.loss, lowest)
    or not any(_is_worse(x, other) for other in advanced.values())
  ]
  return sorted(found, key=lambda k: -islands[k].steps)
