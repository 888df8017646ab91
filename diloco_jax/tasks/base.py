"""The interface between a task and everything else."""

from collections.abc import Iterator
from typing import Any, Protocol

import jax


class Task(Protocol):
  """The model, the loss and the data of a run.

  The table in `docs/tasks.md` states its whole contract, with the optional members.
  """

  def init(self, key: jax.Array) -> tuple[Any, Any]:
    """(params, state): pytrees of arrays; state (BatchNorm) is not merged."""
    ...

  def loss(
    self, params: Any, state: Any, batch: Any, key: jax.Array, train: bool
  ) -> tuple[jax.Array, tuple[Any, dict[str, jax.Array]]]:
    """(scalar, (new state, metrics)) of a batch."""
    ...

  def batches(self, split: str, lease: Any) -> Iterator[Any]:
    """Batches of arrays: of a lease of 'train', or all of 'test'."""
    ...
