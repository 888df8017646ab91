"""Converts between a loop's arrays and those that the exchange works on.

The exchange needs fixed shardings on one automatic mesh, without a device axis.
A loop may place its arrays in any way, and differently after its first step. Only
the tensors of the fragment that is exchanged are converted.
"""

from collections.abc import Callable, Collection

import jax
import jax.numpy as jnp
from jax.sharding import Mesh
from jax.sharding import NamedSharding
from jax.sharding import Sharding
from jax.sharding import make_single_device_sharding
import numpy as np

from diloco_jax import algorithm as A
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.pytrees import PyTree
from diloco_jax.storage import named
from diloco_jax.training import sharding

# The mesh axes of `flax.jax_utils.replicate` and of an unnamed `pmap`.
_PMAP_AXES = {'_device_put_sharded', '_internal_pmap_axis_name'}


def _has_device_axis(x: PyTree) -> bool:
  """Returns whether each device holds one row of an array."""
  where = getattr(x, 'sharding', None)
  return (
    isinstance(where, NamedSharding)
    and where.is_fully_addressable
    and x.shape[:1] == (where.num_devices,)
    and any(where.spec[:1])
    and where.shard_shape(x.shape)[0] == 1
  )


def _has_equal_rows(x: PyTree) -> bool:
  if not _has_device_axis(x):
    return bool((x == x[:1]).all())
  first, *others = (y.data for y in x.addressable_shards)
  return all(np.array_equal(first, y, equal_nan=True) for y in others)


def replicas(params: PyTree, replicated: bool | None) -> int:
  """Returns the length of the parameters' device axis, or 0 if they have none.

  Raises:
    UserError: It is ambiguous, or contradicts `replicated`.
  """
  leaves = named.leaves_by_name(params)
  first = next(iter(leaves.values())).shape[:1]
  if replicated:
    for name, x in leaves.items():
      if not first or x.shape[:1] != first:
        expected = 'the same leading device axis in all, with replicated=True'
        raise UserError(
          [Problem(f'params, {name}', f'shape {x.shape}', expected, '')]
        )
    return int(first[0])
  arrays = leaves.values()
  if replicated is not None or any(x.shape[:1] != first for x in arrays):
    return 0
  is_placed = all(map(_has_device_axis, arrays))
  is_local = all(getattr(x, 'is_fully_addressable', True) for x in arrays)
  may_be = is_local and first == (jax.local_device_count(),) != (1,)
  if not (is_placed or may_be) or not all(map(_has_equal_rows, arrays)):
    return 0
  varies = any(x.size and np.ptp(np.asarray(x, np.float32)) for x in arrays)
  if is_placed and (
    varies or any(x.sharding.spec[0] in _PMAP_AXES for x in arrays)
  ):
    return int(first[0])
  if not (is_placed or varies):
    return 0
  got = f'{first[0]} equal rows in each array, which may be replicas for pmap'
  raise UserError(
    [Problem('params', got, '', 'pass replicated=True or replicated=False')]
  )


def _viewed(x: jax.Array) -> jax.Array | np.ndarray:
  """Returns an array on a CPU as NumPy's, whose axes change without a copy.

  JAX shares that memory again, and does not overwrite it when it is donated.
  """
  is_viewable = jax.default_backend() == 'cpu' and not _is_key(x)
  return np.asarray(x) if is_viewable else x


def first_replica(x: PyTree) -> PyTree:
  if isinstance(x, jax.Array) and not x.is_fully_addressable:
    return x.addressable_shards[0].data[0]
  if not _has_device_axis(x):
    return x[0]
  row = x.addressable_shards[0].data
  return jax.device_put(_viewed(row)[0], row.sharding)


def common_sharding(
  params: PyTree, has_replicas: bool, is_distributed: bool
) -> Sharding:
  """Returns the sharding that replicates an array on the exchange's devices."""
  each = [
    x.sharding for x in jax.tree.leaves(params) if isinstance(x, jax.Array)
  ]
  default = make_single_device_sharding(jax.local_devices()[0])
  widest = max(each, key=lambda x: x.num_devices, default=default)
  if is_distributed and (has_replicas or widest.is_fully_addressable):
    return NamedSharding(Mesh(np.array(jax.devices()), ('devices',)), jax.P())
  if has_replicas or not isinstance(widest, NamedSharding):
    one: Sharding = make_single_device_sharding(min(widest.device_set, key=str))
    return one
  return NamedSharding(
    Mesh(widest.mesh.devices, widest.mesh.axis_names), jax.P()
  )


def _on_one_device(x: jax.Array) -> jax.Array:
  if not x.is_fully_replicated:
    assert isinstance(x.sharding, NamedSharding)
    x = jax.device_put(x, x.sharding.update(spec=jax.P()))
  whole: jax.Array = x.addressable_shards[0].data
  return whole


def _assembled(
  shape: tuple[int, ...],
  where: Sharding,
  part: Callable[[PyTree], jax.Array | np.ndarray],
) -> jax.Array:
  """Builds an array from the part at each index that this process holds."""
  shards = [
    jax.device_put(
      part(index),
      make_single_device_sharding(device, memory_kind=where.memory_kind),
    )
    for device, index in where.addressable_devices_indices_map(shape).items()
  ]
  return jax.make_array_from_single_device_arrays(shape, where, shards)


def _moved(x: jax.Array, where: Sharding) -> jax.Array:
  if x.sharding == where and x.committed:
    return x
  if x.sharding.is_equivalent_to(where, x.ndim):
    shards = [y.data for y in x.addressable_shards]
    return jax.make_array_from_single_device_arrays(x.shape, where, shards)
  return _assembled(x.shape, where, _on_one_device(x).__getitem__)


def _uncommitted(x: PyTree) -> PyTree:
  try:  # JAX has no public way to do this without a copy through the host.
    return type(x)(x.aval, x.sharding, [x], committed=False)
  except TypeError:
    return jnp.asarray(np.array(x))


def _is_key(x: PyTree) -> bool:
  return isinstance(x, jax.Array) and not named.is_placed(x)


def _numbers(x: PyTree) -> PyTree:
  return jax.random.key_data(x) if _is_key(x) else x


class Placement:
  """Converts one pytree of a loop.

  Attributes:
    shapes: The tree as the exchange has it, in shapes with shardings. Values on
      the host stand for themselves.
  """

  def __init__(
    self,
    tree: PyTree,
    common: Sharding,
    count: int,
    *,
    all_replicas: bool = False,
  ):
    """`count` is the result of `replicas`, and `common` of `common_sharding`."""
    leaves, self._structure = jax.tree.flatten(jax.tree.map(_numbers, tree))
    self._names = A.leaf_names(tree)
    # It is called with the tree and the numbers of the leaves that will change.
    self.before_adoption: Callable[[PyTree, Collection[int]], None] = (
      lambda *_: None
    )
    # Something like a random key for each device keeps its axis.
    self._has_axis = [
      bool(count)
      and isinstance(x, jax.Array)
      and x.shape[:1] == (count,)
      and (all_replicas or not x.is_fully_addressable or _has_equal_rows(x))
      for x in leaves
    ]
    self._like = [
      _like(x, common, y) for x, y in zip(leaves, self._has_axis, strict=True)
    ]
    self.shapes = jax.tree.unflatten(self._structure, self._like)

  @property
  def shardings(self) -> PyTree:
    return jax.tree.map(lambda x: x.sharding, self.shapes)

  def numbers(self, names: Collection[str]) -> set[int]:
    return {k for k, x in enumerate(self._names) if x in names}

  def _inward(self, k: int, x: PyTree) -> PyTree:
    like, x = self._like[k], _numbers(x)
    if not named.is_placed(like):
      return np.asarray(x, np.asarray(like).dtype)
    x = first_replica(x) if self._has_axis[k] else x
    if isinstance(x, jax.Array):
      return _moved(x, like.sharding)
    return sharding.fresh(x, like.sharding, like.dtype)

  def _placer(self, k: int, given: PyTree) -> Callable[[jax.Array], PyTree]:
    """Returns what places an array like `given`, which may be donated by then."""
    is_committed, shape = getattr(given, 'committed', False), given.shape
    where = given.sharding if is_committed else None

    def place(x: jax.Array) -> PyTree:
      if where is None:
        x = _on_one_device(x)
        return _uncommitted(
          jnp.broadcast_to(x, shape) if self._has_axis[k] else x
        )
      if not self._has_axis[k]:
        return _moved(x, where)
      rows = _viewed(_on_one_device(x))[None]
      if (count := where.shard_shape(shape)[0]) > 1:
        rows = rows.repeat(count, axis=0)
      return _assembled(shape, where, lambda index: rows[:, *index[1:]])

    return place

  def inward(self, tree: PyTree) -> PyTree:
    """Returns a loop's tree as the exchange has it."""
    leaves = jax.tree.leaves(tree)
    if len(leaves) != len(self._like):
      return tree
    return jax.tree.unflatten(
      self._structure, map(self._inward, range(len(leaves)), leaves)
    )

  def from_host(self, values: PyTree, given: PyTree) -> PyTree:
    """Places host values, which have no device axis, like a loop's tree."""
    leaves = jax.tree.leaves(values)
    for k, old in enumerate(jax.tree.leaves(given)):
      if not named.is_placed(like := self._like[k]):
        leaves[k] = named.as_leaf(old, np.array(leaves[k]))
        continue
      new = self._placer(k, _numbers(old))(
        sharding.fresh(leaves[k], like.sharding, like.dtype)
      )
      leaves[k] = named.as_leaf(old, new) if _is_key(old) else new
    return jax.tree.unflatten(self._structure, leaves)

  def updated(
    self,
    tree: PyTree,
    names: Collection[str],
    update: Callable[[PyTree], PyTree],
    *,
    adopts: bool,
  ) -> PyTree:
    """Applies a function of the exchange that reads only the named leaves."""
    if adopts:
      self.before_adoption(tree, self.numbers(set(names)))
    given, structure = jax.tree.flatten(tree)
    placers = {
      k: self._placer(k, x)
      for k, x in enumerate(given)
      if self._names[k] in names
    }
    old = [
      self._inward(k, x) if k in placers else x for k, x in enumerate(given)
    ]
    new = jax.tree.leaves(update(jax.tree.unflatten(structure, old)))
    for k, place in placers.items():
      if new[k] is not old[k]:
        given[k] = place(new[k])
    if jax.default_backend() == 'cpu':  # Its collectives must not overlap.
      jax.block_until_ready([given[k] for k in placers])
    return jax.tree.unflatten(structure, given)


def _like(x: PyTree, common: Sharding, has_axis: bool) -> PyTree:
  if not isinstance(x, jax.Array):
    return x
  own = x.sharding
  if (
    not has_axis
    and isinstance(own, NamedSharding)
    and isinstance(common, NamedSharding)
    and own.mesh.shape == common.mesh.shape
  ):
    common = common.update(spec=jax.P(*own.spec))
  return jax.ShapeDtypeStruct(x.shape[has_axis:], x.dtype, sharding=common)
