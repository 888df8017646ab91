"""Moves the arrays of an exchange between a host and its devices."""

from collections.abc import Mapping

import jax
from jax.sharding import Sharding
import numpy as np

from diloco_jax.pytrees import PyTree
from diloco_jax.storage import arrays
from diloco_jax.training import local_shards
from diloco_jax.transport.frames import ALIGNMENT


def on_host(fragment: Mapping[str, PyTree]) -> dict[str, np.ndarray]:
  """Returns a fragment as NumPy arrays, of which JAX keeps no copy."""
  return {name: np.asarray(arrays.uncached(x)) for name, x in fragment.items()}


def is_one_cpu(where: Sharding) -> bool:
  devices: set[jax.Device] = where.device_set
  return [x.platform for x in devices] == ['cpu']


def _copy_to_cpu(x: np.ndarray | jax.Array, where: Sharding) -> jax.Array:
  """Returns a copy on one CPU device, which must not be donated.

  Page faults dominate a large copy by XLA. NumPy asks for huge pages, and XLA
  shares its memory if that is aligned.
  """
  memory = np.empty(x.nbytes + ALIGNMENT, np.uint8)
  begin = -memory.ctypes.data % ALIGNMENT
  copy = memory[begin : begin + x.nbytes].view(x.dtype).reshape(x.shape)
  np.copyto(copy, np.asarray(x))
  # This has a third of the overhead of `jax.device_put`.
  return jax.make_array_from_callback(copy.shape, where, lambda _: copy)


def place(x: PyTree, where: Sharding) -> jax.Array:
  """Returns this process's parts of an array on their devices."""
  if isinstance(x, np.ndarray) and is_one_cpu(where):
    return _copy_to_cpu(x, where)
  return local_shards.place(x, where)


def to_memory(x: jax.Array, kind: str) -> jax.Array:
  """Moves an array between device and pinned memory, without any other process."""
  if x.sharding.memory_kind == kind:
    return x
  shards = [
    jax.device_put(
      y.data, y.data.sharding.with_memory_kind(kind), may_alias=False
    )
    for y in x.addressable_shards
  ]
  where = x.sharding.with_memory_kind(kind)
  return jax.make_array_from_single_device_arrays(x.shape, where, shards)
