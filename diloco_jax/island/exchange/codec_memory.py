"""What an island carries from one contribution of a fragment to the next.

This is the residual of error feedback, and the state of a user's codec. Both
advance only when the island adopts a version that includes the contribution, so
a late or rejected one leaves them as they were.
"""

from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from diloco_jax.island.multihost.group import Host


class Memory(NamedTuple):
  """The memory of one fragment. Its arrays are never changed in place."""

  residual: Host
  state: Host

  def decayed(self, decay: float) -> Host:
    if decay == 1:
      return self.residual
    return {name: np.float32(decay) * x for name, x in self.residual.items()}

  def unsent(self, before: Host, after: Host) -> 'Memory':
    """Drops the residual of each parameter that differs between two versions.

    The island cannot know which of its contributions lie between them, but
    nobody has sent a parameter that has not changed.
    """
    return self._replace(
      residual={
        name: np.where(before[name] == after[name], x, np.float32(0))
        for name, x in self.residual.items()
      }
    )


EMPTY = Memory({}, {})


def flattened(memories: Mapping[int, Memory]) -> Host:
  """Returns the arrays of all fragments by name, for a checkpoint."""
  return {
    f'{p}/{part}/{name}': x
    for p, memory in memories.items()
    for part, arrays in memory._asdict().items()
    for name, x in arrays.items()
  }


def restored(arrays: Host) -> dict[int, Memory]:
  """The inverse of `flattened`."""
  memories: dict[int, Memory] = {}
  for path, x in arrays.items():
    p, part, name = path.split('/', 2)
    getattr(memories.setdefault(int(p), Memory({}, {})), part)[name] = x
  return memories
