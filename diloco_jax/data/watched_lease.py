"""A lease that shows whether a task has read where it begins."""

from collections.abc import Iterable, Iterator
import mmap
from typing import Self

import jax

from diloco_jax.data.samples import Lease


class WatchedLease(Lease):
  """Notes whether anything reads `begin`, also in a loader's forked worker."""

  _flag: mmap.mmap

  def __new__(cls, *values: int, **named: int) -> Lease:  # type: ignore[misc]
    return Lease(*values, **named)  # What a task makes itself is not watched.

  @classmethod
  def _make(cls, values: Iterable[int]) -> Lease:  # type: ignore[override]
    return Lease(*values)

  @classmethod
  def of(cls, lease: Lease, flag: mmap.mmap | None = None) -> Self:
    watched = tuple.__new__(cls, lease)
    watched._flag = mmap.mmap(-1, 1) if flag is None else flag
    return watched

  @property
  def is_read(self) -> bool:
    return bool(self._flag[0])

  def _read(self) -> Lease:
    self._flag[0] = 1
    return Lease(*tuple.__iter__(self))

  @property
  def begin(self) -> int:
    return self._read().begin

  def __iter__(self) -> Iterator[int]:
    return iter(self._read())

  def __getitem__(self, index: int | slice) -> int | tuple[int, ...]:  # type: ignore[override]
    plain = Lease(*tuple.__iter__(self))
    is_other = isinstance(index, int) and Lease._fields[index] != 'begin'
    return (plain if is_other or index == slice(2) else self._read())[index]

  def __hash__(self) -> int:
    return hash(self._read())

  def __reduce__(self) -> tuple[type[Lease], tuple[int, ...]]:
    return Lease, tuple(self)

  def _replace(self, **changes: int) -> Lease:  # type: ignore[override]
    plain = Lease(*tuple.__iter__(self))._replace(**changes)
    return plain if 'begin' in changes else self.of(plain, self._flag)


def _flatten(lease: Lease) -> tuple[Iterable[int], None]:
  return tuple(lease), None


def _unflatten(_: None, values: Iterable[int]) -> Lease:
  return Lease(*values)


# JAX would read a named tuple's fields without calling its methods.
_WATCHED: type[Lease] = WatchedLease
jax.tree_util.register_pytree_node(_WATCHED, _flatten, _unflatten)
