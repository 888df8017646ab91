"""Strided slices of a tensor, which let fragments share a large tensor.

A slice takes every k-th index of an axis instead of a contiguous range. If the
axis is sharded and k divides the length of a shard, every device holds an equal
part of every slice, so reading or writing one needs no communication.
"""

from collections.abc import Mapping, Set
import itertools
import math
import re
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec
from jax.sharding import Sharding

Shape = tuple[int, ...]

_STACK_NAME = re.compile(r'(layers?|blocks?|scan|stack(ed)?)$', re.IGNORECASE)


class Slice(NamedTuple):
  """The elements `tensor[starts[0]::steps[0], starts[1]::steps[1], ...]`."""

  tensor: str
  tensor_shape: Shape
  starts: Shape
  steps: Shape

  @property
  def name(self) -> str:
    """The slice in NumPy's notation, such as `embed[3::16,:]`."""
    axes = [
      f'{start}::{step}' if step > 1 else ':'
      for start, step in zip(self.starts, self.steps, strict=True)
    ]
    return f'{self.tensor}[{",".join(axes)}]'

  @property
  def region(self) -> tuple[slice, ...]:
    return tuple(map(slice, self.starts, self.tensor_shape, self.steps))

  @property
  def shape(self) -> Shape:
    return tuple(len(range(x.start, x.stop, x.step)) for x in self.region)

  def read(self, tensor: jax.Array) -> jax.Array:
    """Returns the elements of this slice."""
    shape, index = self._view()
    return tensor.reshape(shape)[index]

  def write(self, tensor: jax.Array, value: jax.Array) -> jax.Array:
    """Returns the tensor with the elements of this slice replaced."""
    shape, index = self._view()
    written = tensor.reshape(shape).at[index].set(value.astype(tensor.dtype))
    return written.reshape(tensor.shape)

  def read_at(self, tensor: jax.Array, starts: jax.Array) -> jax.Array:
    """Like `read`, at traced starts. Each step must divide its axis."""
    shape, corner, sizes = self._window(starts)
    window = jax.lax.dynamic_slice(tensor.reshape(shape), corner, sizes)
    return window.reshape(self.shape)

  def write_at(
    self, tensor: jax.Array, value: jax.Array, starts: jax.Array
  ) -> jax.Array:
    """Like `write`, at traced starts. Each step must divide its axis."""
    shape, corner, sizes = self._window(starts)
    window = value.astype(tensor.dtype).reshape(sizes)
    written = jax.lax.dynamic_update_slice(
      tensor.reshape(shape), window, corner
    )
    return written.reshape(tensor.shape)

  def _window(
    self, starts: jax.Array
  ) -> tuple[list[int], list[jax.Array], list[int]]:
    """Returns a shape for the tensor, and the slice's corner and size in it.

    Each axis becomes two, of which the second counts within a step.
    """
    shape: list[int] = []
    corner: list[jax.Array] = []
    sizes: list[int] = []
    for k, step in enumerate(self.steps):
      shape += [self.shape[k], step]
      corner += [jnp.zeros((), starts.dtype), starts[k]]
      sizes += [self.shape[k], 1]
    return shape, corner, sizes

  def sharding(self, of_tensor: Sharding) -> Sharding:
    """Returns the tensor's sharding, without axes that no longer divide."""
    if not isinstance(of_tensor, NamedSharding):
      return of_tensor
    spec = []
    for length, axes in zip(self.shape, of_tensor.spec, strict=False):
      names = (axes,) if isinstance(axes, str) else axes or ()
      devices = math.prod(of_tensor.mesh.shape[name] for name in names)
      spec.append(None if length % devices else axes)
    return of_tensor.update(spec=PartitionSpec(*spec))

  def _view(self) -> tuple[Shape, tuple[slice | int, ...]]:
    """Returns a reshape and an index into it that select this slice.

    XLA partitions a reshape without communication, but not a strided scatter.
    """
    shape: list[int] = []
    index: list[slice | int] = []
    for axis in self.region:
      if axis.step > 1 and axis.stop % axis.step == 0:
        shape += [axis.stop // axis.step, axis.step]
        index += [slice(None), axis.start]
      else:
        shape.append(axis.stop)
        index.append(axis)
    return tuple(shape), tuple(index)


def steps_for(shape: Shape, size: float, *, stacked: bool, rows: bool) -> Shape:
  """Returns how many ways to split each axis for slices of about `size`.

  Args:
    shape: The shape of the tensor.
    size: The largest wanted number of elements in a slice.
    stacked: Whether the first axis counts layers. It is split first.
    rows: Whether an axis other than that of the layers may be split.
  """

  def ways(elements: int) -> int:
    return 1 << (max(1, math.ceil(elements / size)) - 1).bit_length()

  steps = [1] * len(shape)
  first = int(stacked)
  if stacked:
    steps[0] = min(ways(math.prod(shape)), shape[0])
  if rows and len(shape) > first and 0 not in shape:
    wanted = ways(math.prod(shape[first:]))
    # An early axis keeps the slice's rows contiguous in memory.
    axis = max(range(first, len(shape)), key=lambda x: min(shape[x], wanted))
    steps[axis] = min(wanted, shape[axis])
  return tuple(steps)


def split(tensor: str, shape: Shape, steps: Shape) -> list[Slice]:
  """Returns the disjoint slices with these steps that cover a tensor."""
  return [
    Slice(tensor, shape, starts, steps)
    for starts in itertools.product(*map(range, steps))
  ]


def stacked_tensors(
  shapes: Mapping[str, Shape], batches: Set[str] | None = None
) -> frozenset[str]:
  """Returns the paths of the tensors whose first axis counts layers.

  A subtree is a stack if all its tensors have the same leading dimension and
  one of them is a stack of matrices. A subtree with a single tensor must also
  be called `layers`, `blocks`, `scan` or `stack`. At the top level, a stack of
  matrices makes a stack of the tensors that share its leading dimension.

  `batches` names the tensors that hold several matrices, where that is known.
  """

  def holds_matrices(name: str) -> bool:
    shape = shapes[name]
    if batches is not None:
      return name in batches and shape[0] > 1
    is_convolution = len(shape) >= 4 and shape[0] == shape[1]
    return len(shape) >= 3 and shape[0] > 1 and not is_convolution

  subtrees: dict[str, list[str]] = {}
  top_level: dict[Shape, list[str]] = {}
  for name, shape in shapes.items():
    parts = name.split('/')
    if len(parts) == 1 and len(shape) >= 2:
      top_level.setdefault(shape[:1], []).append(name)
    for depth in range(1, len(parts)):
      subtrees.setdefault('/'.join(parts[:depth]), []).append(name)
  groups = list(top_level.values()) + [
    names
    for prefix, names in subtrees.items()
    if len(names) > 1 or _STACK_NAME.search(prefix)
  ]
  return frozenset(
    name
    for names in groups
    if len({shapes[x][:1] for x in names}) == 1
    and any(map(holds_matrices, names))
    for name in names
  )
