"""Locates a fragment in the parameters, so that its programs can read and replace it.

The programs of the exchange take slices out of their tensors themselves. They get the
start of each slice as an argument, so that one compilation serves many fragments. That
needs steps that divide their axes. Any other fragment is sliced by two small programs
of its own, and the exchange then sees only whole tensors.
"""

from collections.abc import Mapping
import functools
from typing import NamedTuple

import jax
from jax.sharding import Sharding
import numpy as np

from diloco_jax import algorithm as A
from diloco_jax.algorithm import fragments
from diloco_jax.algorithm.slices import Slice
from diloco_jax.pytrees import PyTree

Device = dict[str, jax.Array]
Arrays = tuple[jax.Array, ...]
Starts = Mapping[
  int, jax.Array
]  # Of each slice, by its place among the values.


class Local(NamedTuple):
  """The parameters that a fragment's programs take.

  Attributes:
    whole: The tensors that belong to the fragment.
    split: The tensors of which the fragment has a slice.
  """

  whole: Arrays
  split: Arrays


class _Cut(NamedTuple):
  """A slice without its name and its start, and its tensor's place in `Local.split`."""

  elements: Slice
  position: int


class View(NamedTuple):
  """How a fragment's values lie in its `Local` tensors.

  It has no names and no starts, and fragments with equal views share their programs.

  Attributes:
    values: The shapes and shardings of the fragment's values, in order of name.
    cuts: For each value its slice, or None if it is a whole tensor.
    split: The shapes and shardings of the split tensors.
  """

  values: tuple[jax.ShapeDtypeStruct, ...]
  cuts: tuple[_Cut | None, ...]
  split: tuple[jax.ShapeDtypeStruct, ...]

  @property
  def shapes(self) -> PyTree:
    """The shapes and shardings of a `Local`."""
    pairs = zip(self.values, self.cuts, strict=True)
    whole: PyTree = tuple(x for x, cut in pairs if cut is None)
    split: PyTree = self.split
    return Local(whole, split)

  def read(self, local: Local, starts: Starts) -> Arrays:
    """Returns the fragment's values."""
    whole = iter(local.whole)
    values = []
    for k, cut in enumerate(self.cuts):
      if cut is None:
        values.append(next(whole))
      else:
        value = cut.elements.read_at(local.split[cut.position], starts[k])
        sharding = self.values[k].sharding
        values.append(jax.lax.with_sharding_constraint(value, sharding))
    return tuple(values)

  def write(self, split: Arrays, starts: Starts, values: Arrays) -> Local:
    """Returns the tensors that hold these values; the inverse of `read`."""
    if len(starts) > len(split):
      # XLA would copy a whole tensor to read one slice after it has written another.
      split, values = jax.lax.optimization_barrier((split, values))
    whole = []
    written = list(split)
    for k, cut in enumerate(self.cuts):
      if cut is None:
        whole.append(values[k])
      else:
        written[cut.position] = cut.elements.write_at(
          written[cut.position], values[k], starts[k]
        )
    return Local(tuple(whole), tuple(written))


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


def _is_regular(part: Slice, sharding: Sharding) -> bool:
  """Returns whether any start selects as many elements, and as many on each device."""
  shard = sharding.shard_shape(part.tensor_shape)
  return all(x % step == 0 for x, step in zip(shard, part.steps, strict=True))


def _view(
  partition: A.Partition,
  fragment: int,
  shardings: PyTree,
  slices: Mapping[str, Slice],
) -> View:
  """Returns the view in which only these of the fragment's values are slices."""
  of_tensors = fragments.by_name(shardings)
  values = []
  cuts: list[_Cut | None] = []
  split: dict[str, jax.ShapeDtypeStruct] = {}
  for name, sharding in partition.take(shardings, fragment).items():
    dtype = partition.dtypes[name]
    shape = partition.shapes[name]
    values.append(jax.ShapeDtypeStruct(shape, dtype, sharding=sharding))
    if (part := slices.get(name)) is None:
      cuts.append(None)
      continue
    split[part.tensor] = jax.ShapeDtypeStruct(
      part.tensor_shape, dtype, sharding=of_tensors[part.tensor]
    )
    elements = part._replace(tensor='', starts=(0,) * len(part.starts))
    cuts.append(_Cut(elements, position=list(split).index(part.tensor)))
  return View(tuple(values), tuple(cuts), tuple(split.values()))


class Location:
  """Where one fragment lies in parameters with given shardings.

  Attributes:
    names: The sorted names of the fragment's values.
    tensors: The names of the tensors of which it has all or a slice.
    view: What its programs need to know.
    starts: The `Starts` for those programs, on the host.
  """

  def __init__(
    self, partition: A.Partition, fragment: int, shardings: PyTree
  ) -> None:
    self.names = partition.names[fragment]
    of_tensors = fragments.by_name(shardings)
    slices = {
      x: partition.slices[x] for x in self.names if x in partition.slices
    }
    self._split = list(dict.fromkeys(x.tensor for x in slices.values()))
    self.tensors = [x for x in self.names if x not in slices] + self._split
    self._places = {name: k for k, name in enumerate(of_tensors)}
    self._apart: _SlicePrograms | None = None
    if not all(_is_regular(x, of_tensors[x.tensor]) for x in slices.values()):
      self._apart = _slice_programs(
        tuple(slices.items()), tuple(of_tensors.items())
      )
      slices, self._split = {}, []
    self._whole = [x for x in self.names if x not in slices]
    self.view = _view(partition, fragment, shardings, slices)
    self.starts = {
      k: np.array(slices[name].starts, np.int32)
      for k, name in enumerate(self.names)
      if name in slices
    }

  def take(self, params: PyTree) -> Local:
    """Returns the arguments for a program that is dispatched before the next step."""
    every = jax.tree.leaves(params)
    leaves = {name: every[self._places[name]] for name in self.tensors}
    if apart := self._apart:
      leaves |= apart.read({name: leaves[name] for name in apart.tensors})
    return Local(
      tuple([leaves[name] for name in self._whole]),
      tuple([leaves[name] for name in self._split]),
    )

  def put(self, params: PyTree, local: Local) -> PyTree:
    """Returns the parameters with the fragment replaced; split tensors are donated."""
    leaves, structure = jax.tree.flatten(params)
    names = self._whole + self._split
    new = dict(zip(names, local.whole + local.split, strict=True))
    if apart := self._apart:
      tensors = {name: leaves[self._places[name]] for name in apart.tensors}
      values = {name: new.pop(name) for name in apart.slices}
      new |= apart.write(tensors, values)
    for name, tensor in new.items():
      leaves[self._places[name]] = tensor
    return jax.tree.unflatten(structure, leaves)

  def warm_up(self, params: PyTree) -> None:
    """Compiles the fragment's own slicing programs, if it has them."""
    if apart := self._apart:
      leaves = fragments.by_name(params)
      tensors = {name: leaves[name] for name in apart.tensors}
      # Running the second would donate the parameters.
      apart.write.lower(tensors, apart.read(tensors)).compile()
