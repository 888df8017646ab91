"""Lays out what the user's outer optimizer reads of a merge, and nothing else."""

from collections.abc import Callable, Mapping, Sequence
import functools

import jax
import numpy as np
import optax

from diloco_jax.algorithm import contributions
from diloco_jax.protocol.actions import Origin
from diloco_jax.pytrees import PyTree
from diloco_jax.syncer import combining

Host = dict[str, np.ndarray]


class OuterArguments:
  """The extra arguments of one fragment's optimizer.

  Attributes:
    has_rows: Whether the optimizer reads any field of `contributions`.
  """

  def __init__(
    self,
    tx: optax.GradientTransformation,
    specs: Mapping[str, jax.ShapeDtypeStruct],
    rows: int,
  ) -> None:
    """With 0 rows, the optimizer is known to read nothing."""
    self._specs = specs
    self._rows = rows
    self._read = (
      contributions.fields_read(tx, specs, rows) if rows else frozenset()
    )
    self.has_rows = bool(self._read - {'progress'})

  def blank(self) -> dict[str, PyTree]:
    """Returns the keyword arguments of a merge without contributions."""
    zeros = functools.partial(combining.stacked_on_host, self._specs)
    return self.of_merge((), (), 0.0, (), lambda _, rows: zeros((), rows))

  def of_merge(
    self,
    weights: Sequence[float],
    origins: Sequence[Origin],
    progress: float,
    deltas: Sequence[PyTree],
    stack: Callable[[Mapping[int, PyTree], int], PyTree],
  ) -> dict[str, PyTree]:
    """Returns the keyword arguments. `stack` takes the deltas by row, and `rows`."""
    if not self._read:
      return {}
    table: PyTree = np.zeros((4, self._rows), np.float32)
    by_row = {}
    for delta, weight, (island, *counts) in zip(
      deltas, weights, origins, strict=True
    ):
      if weight > 0:
        table[:, island] = weight, *counts
        by_row[island] = delta
    stacks = stack(by_row, self._rows) if 'deltas' in self._read else None
    given = contributions.Contributions(
      table[0], table[1].astype(np.int32), table[2], table[3], stacks
    )
    return {'contributions': given, 'progress': np.float32(progress)}

  def grown(self, stored: Host, fresh: Mapping[str, PyTree]) -> Host:
    """Returns a stored state with fresh rows for the islands that were added."""
    result = dict(stored)
    for name in stored.keys() & fresh.keys():
      old = stored[name]
      if contributions.has_fewer_rows(old.shape, fresh[name].shape, self._rows):
        result[name] = np.array(fresh[name])
        result[name][tuple(map(slice, old.shape))] = old
    return result
