"""Chooses the island whose model state a run keeps.

Model state is never merged, so a corrupt batch stays in it even if the syncer
rejects the island's update. That shows in the island's training loss. An island
is *healthy* unless its recent loss is more than twice that of another one. Only
islands with at least half of the most steps count, because the state of an
island that has left or mostly idles does not fit the parameters.
"""

from collections.abc import Mapping
from typing import NamedTuple

from diloco_jax.protocol.syncer import schedule
from diloco_jax.protocol.syncer.guard import deviation


class Standing(NamedTuple):
  """An island's steps, and the moving average of its training loss."""

  steps: int = 0
  loss: float | None = None

  def after(self, step: int, loss: float) -> 'Standing':
    """Returns the standing after a step with a finite loss."""
    return Standing(
      step, schedule.moving(self.loss, loss, deviation.LOSS_DECAY)
    )


def healthy(islands: Mapping[int, Standing]) -> list[int]:
  """Returns the healthy islands, beginning with those that have the most steps."""
  most = max((x.steps for x in islands.values()), default=0)
  advanced = {k: x for k, x in islands.items() if 2 * x.steps >= most}
  losses = [x.loss for x in advanced.values() if x.loss is not None]
  lowest = min(losses, default=0.0)
  found = [
    k
    for k, x in advanced.items()
    if x.loss is None or x.loss <= lowest + abs(lowest)
  ]
  return sorted(found, key=lambda k: -islands[k].steps)
