"""Applies a function of whole matrices to sharded tensors.

The devices that hold parts of the same matrices exchange those parts, so that
each gets a few whole matrices. Matrices of equal shape and sharding are dealt out
together, because a single tensor rarely has one for every device. Fewer than one
matrix per device is padding in each such group.
"""

from collections.abc import Callable, Mapping, Sequence
import functools
import math
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from optax.contrib import MuonDimensionNumbers

Tensors = dict[str, jax.Array]
Function = Callable[[jax.Array], jax.Array]

# A device works on at most this many elements at once, or else on one matrix.
_ELEMENTS_AT_ONCE = 1 << 24


class _Dimension(NamedTuple):
  """One dimension of a tensor."""

  size: int  # On one device.
  mesh_axes: tuple[str, ...]


class _Group(NamedTuple):
  """What the matrices that are dealt out together have in common."""

  rows: tuple[_Dimension, ...]
  columns: tuple[_Dimension, ...]
  replicas: tuple[str, ...]  # The mesh axes along which devices hold the same.

  @property
  def dimensions(self) -> tuple[_Dimension, ...]:
    return *self.rows, *self.columns


def apply(
  function: Function,
  tensors: Tensors,
  axes: Mapping[str, MuonDimensionNumbers],
  shardings: Mapping[str, jax.NamedSharding],
  mesh_axes: Sequence[str],
) -> Tensors:
  """Returns the tensors with `function` applied to each of their matrices.

  Args:
    function: Maps a matrix to one of the same shape. It must commute with
      transposition, and it also gets matrices of zeros.
    tensors: The tensors by name.
    axes: The axes of each tensor that make up the rows and the columns.
    shardings: Those of the tensors and of the result.
    mesh_axes: The axes of the mesh that divide the work.
  """
  mesh = next(iter(shardings.values())).mesh
  specs = {name: shardings[name].spec for name in tensors}

  def on_device(shards: Tensors) -> Tensors:
    groups: dict[_Group, Tensors] = {}
    orders = {}
    for name, x in shards.items():
      group, orders[name] = _classify(x, specs[name], axes[name], mesh_axes)
      groups.setdefault(group, {})[name] = x.transpose(orders[name])
    results: Tensors = {}
    for group, members in groups.items():
      results |= _apply_to_group(function, group, members)
    return {
      name: x.transpose(np.argsort(orders[name])) for name, x in results.items()
    }

  result: Tensors = jax.shard_map(
    on_device, mesh=mesh, in_specs=(specs,), out_specs=specs, check_vma=False
  )(tensors)
  return result


def apply_locally(
  function: Function, tensor: jax.Array, axes: MuonDimensionNumbers
) -> jax.Array:
  """Like `apply`, for one tensor that is not sharded."""
  group, order = _classify(tensor, jax.P(), axes, ())
  moved = tensor.transpose(order)
  shape = (
    math.prod(x.size for x in side) for side in (group.rows, group.columns)
  )
  results = jax.vmap(function)(moved.reshape(-1, *shape))
  return results.reshape(moved.shape).transpose(np.argsort(order))


def _classify(
  shard: jax.Array,
  spec: jax.P,
  axes: MuonDimensionNumbers,
  mesh_axes: Sequence[str],
) -> tuple[_Group, list[int]]:
  """Returns a tensor's group, and an order of its axes with the matrices last."""
  names = [*spec, *[None] * (shard.ndim - len(spec))]

  def dimensions(side: list[int]) -> tuple[_Dimension, ...]:
    return tuple(
      _Dimension(shard.shape[k], tuple(jax.tree.leaves(names[k]))) for k in side
    )

  # Sorting puts a matrix into the group of its transpose.
  rows, columns = sorted(
    (np.atleast_1d(side).tolist() for side in axes), key=dimensions
  )
  leading = [k for k in range(shard.ndim) if k not in (*rows, *columns)]
  replicas = tuple(x for x in mesh_axes if x not in jax.tree.leaves(names))
  group = _Group(dimensions(rows), dimensions(columns), replicas)
  return group, [*leading, *rows, *columns]


def _apply_to_group(
  function: Function, group: _Group, members: Tensors
) -> Tensors:
  shape = [x.size for x in group.dimensions]
  stacks = [x.reshape(-1, *shape) for x in members.values()]
  results = _deal_out(function, group, jnp.concatenate(stacks))
  ends = np.cumsum([len(x) for x in stacks])
  return {
    name: result.reshape(x.shape)
    for (name, x), result in zip(
      members.items(), jnp.split(results, ends[:-1]), strict=True
    )
  }


def _deal_out(function: Function, group: _Group, parts: jax.Array) -> jax.Array:
  """Divides the matrices of which this device has `parts` among the devices."""
  count, *shape = parts.shape
  holders = math.prod(_size(x.mesh_axes) for x in group.dimensions)
  replicas = _size(group.replicas)
  # More replicas than these would not finish sooner, and would gather padding.
  workers = min(
    (x for x in range(1, replicas + 1) if replicas % x == 0),
    key=lambda x: math.ceil(count / (x * holders)),
  )
  padding = -count % (workers * holders)
  parts = jnp.pad(parts, [(0, padding)] + [(0, 0)] * len(shape))
  shares = parts.reshape(workers, -1, holders, *shape)
  worker = jax.lax.axis_index(group.replicas) % workers if workers > 1 else 0
  own = jax.lax.map(
    functools.partial(_apply_to_own_matrix, function, group),
    shares[worker],
    batch_size=max(1, _ELEMENTS_AT_ONCE // (holders * math.prod(shape))),
  )
  if workers > 1:
    teams = np.arange(replicas).reshape(-1, workers).tolist()
    own = jax.lax.all_gather(own, group.replicas, axis_index_groups=teams)
  result: jax.Array = own.reshape(-1, *shape)[:count]
  return result


def _apply_to_own_matrix(
  function: Function, group: _Group, parts: jax.Array
) -> jax.Array:
  """Takes this device's parts of as many matrices as there are holders of one."""
  dimensions = group.dimensions
  holders = tuple(name for x in dimensions for name in x.mesh_axes)

  def exchange(x: jax.Array) -> jax.Array:
    return jax.lax.all_to_all(x, holders, 0, 0) if len(x) > 1 else x

  grid = [_size(x.mesh_axes) for x in dimensions]
  blocks = exchange(parts).reshape(*grid, *parts.shape[1:])
  # Each axis of the grid goes before the axis of the block that it divides.
  order = np.arange(blocks.ndim).reshape(2, -1).T.flatten()
  blocks = blocks.transpose(order)
  rows = math.prod(blocks.shape[: 2 * len(group.rows)])
  blocks = function(blocks.reshape(rows, -1)).reshape(blocks.shape)
  return exchange(blocks.transpose(np.argsort(order)).reshape(parts.shape))


def _size(mesh_axes: tuple[str, ...]) -> int:
  return math.prod(jax.lax.axis_size(name) for name in mesh_axes)
