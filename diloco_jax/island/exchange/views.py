"""Reads and replaces one fragment of the parameters on their devices."""

from collections.abc import Mapping
import functools

import jax
from jax.sharding import Sharding

from diloco_jax import algorithm as A
from diloco_jax.algorithm import fragments
from diloco_jax.algorithm.slices import Slice
from diloco_jax.pytrees import PyTree

Device = dict[str, jax.Array]


class _SlicePrograms:
  """Reads and writes the slices that one fragment has of larger tensors."""

  def __init__(
    self, slices: Mapping[str, Slice], shardings: Mapping[str, Sharding]
  ):
    self.slices = slices
    self.tensors = sorted({x.tensor for x in slices.values()})
    of_tensors = {name: shardings[name] for name in self.tensors}
    of_slices = {
      name: x.sharding(shardings[x.tensor]) for name, x in slices.items()
    }
    self.read = jax.jit(self._read, out_shardings=of_slices)
    self.write = jax.jit(
      self._write, out_shardings=of_tensors, donate_argnums=0
    )

  def _read(self, tensors: Device) -> Device:
    return {name: x.read(tensors[x.tensor]) for name, x in self.slices.items()}

  def _write(self, tensors: Device, values: Device) -> Device:
    tensors = dict(tensors)
    for name, x in self.slices.items():
      tensors[x.tensor] = x.write(tensors[x.tensor], values[name])
    return tensors


@functools.cache
def _slice_programs(
  slices: tuple[tuple[str, Slice], ...],
  shardings: tuple[tuple[str, Sharding], ...],
) -> _SlicePrograms:
  """Shares the compilations between the islands of a process."""
  return _SlicePrograms(dict(slices), dict(shardings))


def _replaced(params: PyTree, tensors: Device) -> PyTree:
  leaves = fragments.by_name(params) | tensors
  return jax.tree.unflatten(jax.tree.structure(params), leaves.values())


class Views:
  """The fragments of parameters with these shardings."""

  def __init__(self, partition: A.Partition, shardings: PyTree) -> None:
    self._partition = partition
    by_name = tuple(fragments.by_name(shardings).items())
    self._sliced = {}
    for p, names in enumerate(partition.names):
      if own := [x for x in names if x in partition.slices]:
        slices = tuple((x, partition.slices[x]) for x in own)
        self._sliced[p] = _slice_programs(slices, by_name)

  def tensors(self, fragment: int) -> list[str]:
    """Returns the tensors of which a fragment has all or a slice."""
    slices = self._partition.slices
    return [
      slices[x].tensor if x in slices else x
      for x in self._partition.names[fragment]
    ]

  def view(self, params: PyTree, fragment: int) -> Device:
    """Returns a fragment for a program that is dispatched before the next step.

    It holds its whole tensors themselves, and copies of its slices.
    """
    sliced = self._sliced.get(fragment)
    if sliced is None:
      return self._partition.take(params, fragment)
    leaves = fragments.by_name(params)
    leaves |= sliced.read({name: leaves[name] for name in sliced.tensors})
    return {name: leaves[name] for name in self._partition.names[fragment]}

  def put(self, params: PyTree, fragment: int, values: Device) -> PyTree:
    """Returns `params` with a fragment replaced; split tensors are donated."""
    sliced = self._sliced.get(fragment)
    if sliced is None:
      return self._partition.put(params, fragment, values)
    leaves = fragments.by_name(params)
    whole = {x: value for x, value in values.items() if x not in sliced.slices}
    written = sliced.write(
      {name: leaves[name] for name in sliced.tensors},
      {name: values[name] for name in sliced.slices},
    )
    return _replaced(params, whole | written)

  def warm_up(self, params: PyTree) -> None:
    leaves = fragments.by_name(params)
    for p, sliced in self._sliced.items():
      local = self.view(params, p)
      sliced.write.lower(  # Running it would donate the parameters.
        {name: leaves[name] for name in sliced.tensors},
        {name: local[name] for name in sliced.slices},
      ).compile()
