"""A pytree as named arrays, and strictly back.

Leaves are named by their paths. Whoever takes them back holds a tree of the
same structure: names, shapes and dtypes must be those of that tree.
"""

from collections.abc import Mapping
import copy as copy_lib
import functools
import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import Sharding
import numpy as np

from diloco_jax.host import accelerators
from diloco_jax.pytrees import PyTree
from diloco_jax.storage.arrays import Lazy
from diloco_jax.storage.arrays import StoredArray

Named = dict[str, Any]
_HOST_MEMORY = 'pinned_host'


class Spec(NamedTuple):
  """What one leaf must look like."""

  shape: tuple[int, ...]
  dtype: np.dtype


def _plain(leaf: Any) -> Any:
  """A leaf as an array of numbers: random keys are shown as their data."""
  if isinstance(leaf, jax.Array):
    return jax.random.key_data(leaf) if _is_key(leaf) else leaf
  if _is_key(leaf):
    return jax.eval_shape(jax.random.key_data, leaf.update(sharding=None))
  if isinstance(leaf, jax.ShapeDtypeStruct | Lazy):
    return leaf
  return np.asarray(leaf)


def _is_key(leaf: object) -> bool:
  return isinstance(leaf, jax.Array | jax.ShapeDtypeStruct) and jnp.issubdtype(
    leaf.dtype, jax.dtypes.prng_key
  )


def is_placed(leaf: object) -> bool:
  """Whether a leaf is, or stands for, an array of numbers on devices."""
  return getattr(leaf, 'sharding', None) is not None and not _is_key(leaf)


def abstract(tree: PyTree) -> PyTree:
  """Returns a stand-in for `tree` that keeps no device array alive."""
  return jax.tree.map(
    lambda x: (
      jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=x.sharding)
      if is_placed(x)
      else x
    ),
    tree,
  )


def leaves_by_name(tree: Any) -> Named:
  """Leaves by path, whatever they are. Paths that read alike get a suffix."""
  leaves, _ = jax.tree_util.tree_flatten_with_path(tree)
  by_name: Named = {}
  for path, leaf in leaves:
    name = jax.tree_util.keystr(path, simple=True, separator='/')
    while name in by_name:
      name += '~'
    by_name[name] = leaf
  return by_name


def named(tree: Any) -> Named:
  """Arrays by path; those of the device stay there."""
  return {name: _plain(x) for name, x in leaves_by_name(tree).items()}


def specs(tree: Any) -> dict[str, Spec]:
  """What every leaf must look like."""
  return {
    name: Spec(tuple(x.shape), np.dtype(x.dtype))
    for name, x in named(tree).items()
  }


def restored(
  like: Any, values: Mapping[str, Any], *, on_devices: bool = False
) -> Any:
  """The tree that these arrays are, on the host.

  Args:
    like: a tree of that structure.
    values: name -> array, as `named` gave it, or stored on disk.
    on_devices: read stored arrays onto the devices of the leaves of `like`.

  Raises:
    ValueError: names, shapes or dtypes are not those of `like`.
  """
  wanted = specs(like)
  if values.keys() != wanted.keys():
    odd = sorted(values.keys() ^ wanted.keys())
    raise ValueError(f'{odd[:4]} on one side only')
  for name, spec in wanted.items():
    got = Spec(tuple(values[name].shape), np.dtype(values[name].dtype))
    if got != spec:
      raise ValueError(f'{name} is {got}, expected {spec}')

  def leaf(old: PyTree, new: PyTree) -> PyTree:
    if not isinstance(new, StoredArray):
      return as_leaf(old, np.asarray(new))
    if on_devices and is_placed(old):
      return new.place(old.sharding)
    return as_leaf(old, new.read())

  leaves, treedef = jax.tree_util.tree_flatten(like)
  return treedef.unflatten(
    leaf(old, values[name]) for old, name in zip(leaves, wanted, strict=True)
  )


def as_leaf(old: Any, new: np.ndarray) -> Any:
  """A value in the kind of leaf that was there."""
  if _is_key(old):
    example = old if isinstance(old, jax.Array) else jnp.zeros((), old.dtype)
    return jax.random.wrap_key_data(new, impl=jax.random.key_impl(example))
  if isinstance(old, np.generic):
    return new[()]
  return new if hasattr(old, 'shape') else new.item()


@functools.cache
def _copier(targets: tuple[Sharding | None, ...]) -> jax.stages.Wrapped:
  """Copies each array in place, or to the host if it has a target there."""

  def copied(x: jax.Array, target: Sharding | None) -> jax.Array:
    if target is None:
      return jnp.copy(x)
    if target.num_devices > 1 and _is_auto(target):
      x = jax.lax.with_sharding_constraint(x, target)
    moved: jax.Array = jax.device_put(x, jax.memory.Space.Host)
    return moved

  # A device that is only compiled for has no named memories.
  pinned = [x and x.with_memory_kind(_HOST_MEMORY) for x in targets]
  return jax.jit(
    lambda leaves: list(map(copied, leaves, targets)),
    out_shardings=[x if x and x.memory_kind else None for x in pinned],
  )


def _has_own_memory(device: jax.Device) -> bool:
  return bool(device.platform != 'cpu')


def _is_auto(where: Sharding) -> bool:
  return isinstance(where, jax.NamedSharding) and all(
    x == jax.sharding.AxisType.Auto for x in where.mesh.axis_types
  )


def without_replicas(x: jax.Array | jax.ShapeDtypeStruct) -> Sharding:
  """Returns a sharding in which replicas divide their shard, if it divides."""
  where: Sharding = x.sharding
  if not (isinstance(where, jax.NamedSharding) and _is_auto(where)):
    return where
  sizes, spec = where.mesh.shape, [*where.spec, *[None] * x.ndim][: x.ndim]
  used = jax.tree.leaves(spec)
  spare = [k for k, size in sizes.items() if size > 1 and k not in used]
  for axis, size in enumerate(where.shard_shape(x.shape)):
    if spare and size % math.prod(sizes[k] for k in spare) == 0:
      spec[axis] = (*jax.tree.leaves(spec[axis]), *spare)
      return where.update(spec=jax.P(*spec))
  return where


def _copy_program(leaves: list[jax.Array]) -> jax.stages.Wrapped:
  """An accelerator has no room for a second state, so it copies to the host."""
  widest = max((x.sharding.device_set for x in leaves), key=len, default=set())
  moves = all(map(_has_own_memory, widest))
  return _copier(
    tuple(
      without_replicas(x)
      if moves and x.size and is_placed(x) and x.sharding.device_set == widest
      else None
      for x in leaves
    )
  )


def fits_pinned_memory(tree: PyTree) -> bool:
  """Returns whether XLA allows the pinned memory that `copy` takes for each GPU."""
  on_gpus = (
    x
    for x in jax.tree.leaves(tree)
    if is_placed(x) and next(iter(x.sharding.device_set)).platform == 'gpu'
  )
  size = sum(
    math.prod(without_replicas(x).shard_shape(x.shape)) * x.dtype.itemsize
    for x in on_gpus
  )
  return bool(size <= accelerators.pinned_bytes())


def copy(tree: Any) -> Any:
  """A tree that the next step does not donate; enqueued, not waited for.

  It runs at step boundaries: naming the leaves takes longer, and can wait. Only
  a copy that is too large for pinned memory waits, and yields NumPy arrays.
  """
  leaves, treedef = jax.tree_util.tree_flatten(tree)
  arrays = [x for x in leaves if isinstance(x, jax.Array)]
  if all(x.is_fully_addressable for x in arrays) and not fits_pinned_memory(
    arrays
  ):
    fresh = (np.array(x) if is_placed(x) else jnp.copy(x) for x in arrays)
  else:
    fresh = (x for x in _copy_program(arrays)(arrays))
  return treedef.unflatten(
    next(fresh) if isinstance(x, jax.Array) else copy_lib.copy(x)
    for x in leaves
  )


def compile_copy(tree: PyTree) -> jax.stages.Compiled:
  """Compiles `copy` for such arrays or shapes without allocating a copy."""
  leaves = [x for x in jax.tree.leaves(tree) if is_placed(x) or _is_key(x)]
  return _copy_program(leaves).lower(leaves).compile()
