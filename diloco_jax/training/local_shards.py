"""Arrays of which each process of an island holds only some parts."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
import math
from typing import Any

import jax
from jax.sharding import Sharding
import numpy as np

from diloco_jax.storage import arrays

Part = tuple[tuple[int, int], ...]  # first and last + 1, of each dimension


def part_of(index: Sequence[slice], shape: Sequence[int]) -> Part:
  """A device's index into an array, in plain numbers."""
  return tuple(
    x.indices(size)[:2] for x, size in zip(index, shape, strict=True)
  )


def slices(part: Iterable[Sequence[int]]) -> tuple[slice, ...]:
  """The inverse of `part_of`."""
  return tuple(slice(begin, end) for begin, end in part)


def held_by(
  process: int, sharding: Sharding, shape: tuple[int, ...]
) -> list[Part]:
  """The different parts that the devices of a process hold."""
  parts = {
    part_of(index, shape): None
    for device, index in sharding.devices_indices_map(shape).items()
    if device.process_index == process
  }
  return list(parts)


def given_by(process: int, x: jax.Array) -> Iterator[tuple[Part, np.ndarray]]:
  """The parts of an array that this process gives, so that none comes twice.

  Of the processes that hold the same part, the first one gives it.
  """
  first: dict[Part, int] = {}
  for device, index in x.sharding.devices_indices_map(x.shape).items():
    part = part_of(index, x.shape)
    first[part] = min(
      first.get(part, device.process_index), device.process_index
    )
  for shard in x.addressable_shards:
    part = part_of(shard.index, x.shape)
    if first.pop(part, None) == process:
      yield part, np.asarray(arrays.uncached(shard.data))


class Parts:
  """What a process has of an array on the host; indexed as the whole."""

  def __init__(
    self,
    shape: tuple[int, ...],
    dtype: np.dtype,
    parts: Mapping[Part, np.ndarray],
  ):
    self.shape = shape
    self.dtype = dtype
    self._parts = parts

  def __getitem__(self, index: tuple[slice, ...]) -> np.ndarray:
    return self._parts[part_of(index, self.shape)]

  @property
  def smallest(self) -> Any:
    """The array itself where this process has all of it."""
    whole = self._parts.get(tuple((0, size) for size in self.shape))
    return self if whole is None else whole


def assembled(
  shape: tuple[int, ...],
  dtype: np.dtype,
  parts: Iterable[tuple[Part, np.ndarray]],
) -> np.ndarray:
  """The whole array, of parts that cover it once."""
  whole = np.empty(shape, dtype)
  filled = 0
  for part, values in parts:
    whole[slices(part)] = values
    filled += values.size
  assert filled == math.prod(shape), (filled, shape)
  return whole


def place(x: Any, sharding: Sharding) -> jax.Array:
  """A host array onto devices, some of which may be of other processes.

  Those call it too, with all values or their own `Parts`; nothing is sent.
  """
  if sharding.is_fully_addressable:
    return jax.device_put(x, sharding)
  return jax.make_array_from_callback(
    np.shape(x), sharding, lambda index: x[index]
  )
