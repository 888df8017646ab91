"""Is the one way by which a task's batches enter the package.

A batch leaves it as a pytree of numeric arrays that the task can no longer change, and
a stream begins where its lease says, also if the task's own code cannot seek.
"""

from collections.abc import Iterable, Iterator, Mapping
import contextlib
import threading
from typing import Protocol, Self

import jax
from jax.sharding import NamedSharding
import numpy as np
import xxhash

from diloco_jax.data.samples import Clients
from diloco_jax.data.samples import Lease
from diloco_jax.data.watched_lease import WatchedLease
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.pytrees import PyTree

# The number of batches that show whether a stream refills its arrays.
_WATCHED = 5
# How long a stream waits for another one, until it is known to refill arrays.
_PATIENCE_S = 5.0
_SEEKING = ('position', 'lane', 'lanes', 'batch', 'source')
# Streams in different threads may fill the same arrays.
_filling = threading.RLock()


class HasBatches(Protocol):
  """The part of a task that this module needs."""

  def batches(self, split: str, lease: Lease | None) -> Iterable[PyTree]: ...


def _is_column(x: object) -> bool:
  """Returns whether a list has Python's scalars, as a table's column does."""
  if not (isinstance(x, list) and x):
    return False
  return isinstance(x[0], int | float | str | bytes) or _is_column(x[0])


def _array(x: PyTree) -> PyTree:
  """Returns a copy of a leaf. Raises ValueError with what it is instead."""
  if isinstance(x, jax.Array):
    # On a CPU, `jnp.asarray` may share the memory of its argument.
    may_alias = (
      isinstance(x.dtype, np.dtype)
      and not isinstance(x.sharding, NamedSharding)
      and [device.platform for device in x.devices()] == ['cpu']
    )
    return np.array(x) if may_alias else x
  if not hasattr(x, '__array__') and not isinstance(x, list | int | float):
    raise ValueError(f'a value of type {type(x).__name__}')
  array = np.asarray(x)
  if array.dtype.kind in 'OSTUMm':
    raise ValueError('strings or other values that are not numbers')
  return array.copy()


def converted(batch: PyTree, name: str = '') -> PyTree:
  """Returns a copy with dictionaries and arrays, or raises UserError."""

  def convert(path: tuple[object, ...], x: PyTree) -> PyTree:
    def own_name() -> str:
      own = jax.tree_util.keystr(path, simple=True, separator='/')
      return '/'.join(filter(None, [name, own]))

    if isinstance(x, Mapping):
      return converted(dict(x), own_name())
    try:
      return _array(x)
    except (ValueError, TypeError, RuntimeError) as error:
      problem = Problem(
        ', '.join(filter(None, ['task.batches', own_name()])),
        str(error).partition('\n')[0],
        'an array of numbers',
        'remove this column, or encode it as a NumPy array, in the source or in collate',
      )
      raise UserError([problem]) from None

  return jax.tree.map_with_path(convert, batch, is_leaf=_is_column)


def add(digest: xxhash.xxh3_64, batch: PyTree) -> None:
  """Adds the values of a batch's arrays to a digest."""
  for x in jax.tree.leaves(batch):
    parts = [x]
    if isinstance(x, jax.Array):
      is_key = not isinstance(x.dtype, np.dtype)
      parts = [x := jax.random.key_data(x) if is_key else x]
      if not x.is_fully_addressable:
        parts = [shard.data for shard in x.addressable_shards]
    for part in parts:
      digest.update(np.ascontiguousarray(part).reshape(-1).view(np.uint8).data)


class _Stream(Iterator[PyTree]):
  """A task's batches. It has those of the attributes `_SEEKING` that they have."""

  def __init__(
    self, batches: Iterator[PyTree], lease: WatchedLease | None = None
  ) -> None:
    self._batches = batches
    self._lease = lease
    self._first: list[np.ndarray] = []  # No new array can get their memory.
    self._count = 0
    self._refills = False

  def __getattr__(self, name: str) -> object:
    if name not in _SEEKING:
      raise AttributeError(name)
    return getattr(self._batches, name)

  def __setattr__(self, name: str, value: object) -> None:
    if name in _SEEKING:
      setattr(self._batches, name, value)
    else:
      super().__setattr__(name, value)

  def __reduce__(self) -> tuple[type[Self], tuple[Iterator[PyTree]]]:
    return type(self), (self._batches,)

  def _watch(self, batch: PyTree) -> None:
    arrays = [np.asarray(x) for x in _on_host(batch)]
    self._refills = any(
      np.may_share_memory(x, y) for x in arrays for y in self._first
    )
    self._count += 1
    self._first = (self._first or arrays) if self._count < _WATCHED else []

  def _next(self) -> PyTree:
    is_new = self._count < _WATCHED and not self._refills
    with contextlib.ExitStack() as held:
      if (is_new or self._refills) and _filling.acquire(
        timeout=_PATIENCE_S if is_new else -1
      ):
        held.callback(_filling.release)
      batch = next(self._batches)
      copy = converted(batch)
      if is_new:
        self._watch(batch)
      return copy

  def __next__(self) -> PyTree:
    batch = self._next()
    lease, self._lease = self._lease, None
    if lease is not None and not lease.is_read:
      for _ in range(lease.begin // len(jax.tree.leaves(batch)[0])):
        batch = self._next()
    return batch


def _on_host(batch: PyTree) -> Iterator[PyTree]:
  for x in jax.tree.leaves(batch, _is_column):
    if isinstance(x, Mapping):
      yield from _on_host(dict(x))
    elif not isinstance(x, jax.Array) or isinstance(_array(x), np.ndarray):
      yield x


def training(
  task: HasBatches, lease: Lease, *, skips: bool = True
) -> Iterator[PyTree]:
  """Returns the training batches of a lease.

  If the task has not read `lease.begin` by its first batch, the batches before that
  sample are read and discarded, if it `skips`.
  """
  if not lease.begin:
    return _Stream(iter(task.batches('train', lease)))
  watched = WatchedLease.of(lease)
  batches = iter(task.batches('train', watched))
  if not all(hasattr(batches, x) for x in ('position', 'lane', 'lanes')):
    return _Stream(batches, watched if skips else None)
  stream = _Stream(batches)
  if not watched.is_read:
    stream.position = lease.begin
  return stream


def sampled_clients(batches: Iterator[PyTree]) -> Clients | None:
  """Returns the task's own iterator behind a stream, if it samples clients."""
  own = batches._batches if isinstance(batches, _Stream) else None
  return own if isinstance(own, Clients) else None


def held_out(task: HasBatches, split: str = 'test') -> Iterator[PyTree]:
  """Returns the batches of a held-out split."""
  return _Stream(iter(task.batches(split, None)))
