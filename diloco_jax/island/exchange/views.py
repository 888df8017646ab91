"""Locates a fragment in the parameters, so that its programs can read and replace it."""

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


class Local(NamedTuple):
  """The parameters that a fragment's programs take.

  Attributes:
    whole: The tensors that belong to the fragment.
    split: The tensors of which the fragment has a slice.
  """

  whole: Arrays
  split: Arrays


class _Cut(NamedTuple):
  """A slice of the split tensor at `position`.

  Attributes:
    position: The tensor's place in `Local.split`.
    elements: The slice, without the tensor's name.
    is_movable: Whether the programs take the slice's starts as an argument.
  """

  position: int
  elements: Slice
  is_movable: bool


class View(NamedTuple):
  """How a fragment's values lie in its `Local` tensors.

  Fragments with equal views share their programs. A view therefore has no names, and
  leaves out where each slice starts.

  Attributes:
    values: The shapes and shardings of the fragment's values, in order of name.
    cuts: For each value its slice, or None if it is a whole tensor.
    split: The shapes and shardings of the split tensors.
  """

  values: tuple[jax.ShapeDtypeStruct, ...]
  cuts: tuple[_Cut | None, ...]
  split: tuple[jax.ShapeDtypeStruct, ...] = ()

  @property
  def shapes(self) -> PyTree:
    """The shapes and shardings of a `Local`."""
    pairs = zip(self.values, self.cuts, strict=True)
    whole = tuple(x for x, cut in pairs if cut is None)
    return Local._make([whole, self.split])

  def read(self, local: Local, starts: Arrays) -> Arrays:
    """Returns the fragment's values, given the starts of its movable slices."""
    whole, moved = iter(local.whole), iter(starts)
    values = []
    for like, cut in zip(self.values, self.cuts, strict=True):
      if cut is None:
        values.append(next(whole))
        continue
      tensor = local.split[cut.position]
      if cut.is_movable:
        value = cut.elements.read_at(tensor, next(moved))
      else:
        value = cut.elements.read(tensor)
      values.append(jax.lax.with_sharding_constraint(value, like.sharding))
    return tuple(values)

  def write(self, split: Arrays, starts: Arrays, values: Arrays) -> Local:
    """Returns the tensors that hold these values; the inverse of `read`."""
    whole, written, moved = [], list(split), iter(starts)
    for value, cut in zip(values, self.cuts, strict=True):
      if cut is None:
        whole.append(value)
        continue
      tensor = written[cut.position]
      if cut.is_movable:
        tensor = cut.elements.write_at(tensor, value, next(moved))
      else:
        tensor = cut.elements.write(tensor, value)
      written[cut.position] = tensor
    return Local(tuple(whole), tuple(written))


def _is_movable(part: Slice, sharding: Sharding) -> bool:
  """Returns whether any start selects as many elements, and as many on each device."""
  shard = sharding.shard_shape(part.tensor_shape)
  return all(x % step == 0 for x, step in zip(shard, part.steps, strict=True))


class Location:
  """Where one fragment lies in parameters with given shardings.

  Attributes:
    names: The sorted names of the fragment's values.
    tensors: The names of the tensors of which it has all or a slice.
    view: What its programs need to know.
    starts: The starts of its movable slices.
  """

  def __init__(
    self, partition: A.Partition, fragment: int, shardings: PyTree
  ) -> None:
    self.names = partition.names[fragment]
    where = fragments.by_name(shardings)
    slices = [partition.slices.get(name) for name in self.names]
    split = {
      x.tensor: name for name, x in zip(self.names, slices, strict=True) if x
    }
    whole = [name for name in self.names if name not in partition.slices]
    self.tensors = [*whole, *split]
    places = {name: k for k, name in enumerate(where)}
    self._places = [places[name] for name in self.tensors]
    self._whole_count = len(whole)
    self.starts: list[np.ndarray] = []
    cuts: list[_Cut | None] = []
    for part in slices:
      if part is None:
        cuts.append(None)
        continue
      is_movable = _is_movable(part, where[part.tensor])
      elements = part._replace(tensor='')
      if is_movable:
        self.starts.append(np.array(part.starts, np.int32))
        elements = elements._replace(starts=(0,) * len(part.starts))
      cuts.append(_Cut([*split].index(part.tensor), elements, is_movable))
    self.view = View(
      tuple(
        jax.ShapeDtypeStruct(
          partition.shapes[name], partition.dtypes[name], sharding=sharding
        )
        for name, sharding in partition.take(shardings, fragment).items()
      ),
      tuple(cuts),
      tuple(
        jax.ShapeDtypeStruct(
          partition.slices[name].tensor_shape,
          partition.dtypes[name],
          sharding=where[tensor],
        )
        for tensor, name in split.items()
      ),
    )

  def take(self, params: PyTree) -> Local:
    """Returns the fragment's tensors themselves, without copying them."""
    leaves = jax.tree.leaves(params)
    tensors = tuple([leaves[k] for k in self._places])
    return Local(tensors[: self._whole_count], tensors[self._whole_count :])

  def put(self, params: PyTree, local: Local) -> PyTree:
    """Returns the parameters with the fragment's tensors replaced."""
    leaves, structure = jax.tree.flatten(params)
    for k, tensor in zip(self._places, local.whole + local.split, strict=True):
      leaves[k] = tensor
    return jax.tree.unflatten(structure, leaves)
