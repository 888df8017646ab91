"""Lays out what the user's outer optimizer reads of a merge, and nothing else."""

from collections.abc import Callable, Mapping, Sequence

import jax
import numpy as np
import optax

from diloco_jax.algorithm import contributions
from diloco_jax.protocol.actions import Origin
from diloco_jax.pytrees import PyTree
from diloco_jax.transport import frames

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

  def of(
    self,
    weights: Sequence[float] = (),
    origins: Sequence[Origin] = (),
    progress: float = 0.0,
    decoded: Callable[[int], PyTree] = lambda _: {},
  ) -> dict[str, PyTree]:
    """Returns the keyword arguments. `decoded(k)` is the k-th pseudo-gradient."""
    if not self._read:
      return {}
    table: PyTree = np.zeros((4, self._rows), np.float32)
    stacks = None
    if 'deltas' in self._read:
      stacks = {
        k: _zeros((self._rows, *x.shape)) for k, x in self._specs.items()
      }
    for k, (weight, (island, *counts)) in enumerate(
      zip(weights, origins, strict=True)
    ):
      if weight <= 0:
        continue
      table[:, island] = weight, *counts
      if stacks:
        for name, x in decoded(k).items():
          stacks[name][island] = x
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


def _zeros(shape: tuple[int, ...]) -> np.ndarray:
  """XLA shares aligned memory, and rows that are never written take none."""
  size = int(np.prod(shape))
  flat = np.zeros(size + frames.ALIGNMENT // 4, np.float32)
  first = -flat.ctypes.data % frames.ALIGNMENT // 4
  return flat[first : first + size].reshape(shape)
