"""Hashes a source of samples, without what random augmentation changes.

Some samples are read twice. If both passes agree, their bytes are the key.
Otherwise each field counts by its bytes if those agree, or else by its sorted
values, which survive flips and rotations, or else not at all.
"""

import collections
from collections.abc import Iterator, Mapping, Sequence
import copy
import functools
import hashlib
import logging
import math
from typing import NamedTuple

from grain import python as grain
import numpy as np
import xxhash

_ROWS = 1024
_READS_MIN = 256
_COMPARED_ROWS = 16


class _Pass(NamedTuple):
  key: str  # The digest of everything that was read.
  digests: dict[str, list[bytes]]  # Of each sample, by field.
  integers: dict[str, list[int]]  # The values of fields such as labels.


def _leaves(value: object, name: str = '') -> Iterator[tuple[str, object]]:
  """Yields the arrays, numbers and strings of a nested value, with paths."""
  if isinstance(value, Mapping):
    for key in sorted(value, key=str):
      yield from _leaves(value[key], f'{name}/{key}')
  elif isinstance(value, tuple) or (
    isinstance(value, list) and not all(map(np.isscalar, value))
  ):
    for index, part in enumerate(value):
      yield from _leaves(part, f'{name}/{index}')
  else:
    yield name, value


def _fields(row: object) -> Iterator[tuple[str, object]]:
  """Yields a sample's fields. Stored keys depend on how they are divided."""
  named = row if isinstance(row, Mapping) else {'': row}
  for name in sorted(named):
    try:
      np.asarray(named[name])
    except ValueError:  # Its parts have different shapes.
      yield from _leaves(named[name], name)
    else:
      yield name, named[name]


def _read(
  source: grain.RandomAccessDataSource,
  indices: Sequence[int],
  sort: bool = False,
) -> _Pass:
  whole = hashlib.sha256(str(len(source)).encode())
  digests = collections.defaultdict(list)
  integers = collections.defaultdict(list)
  for k in indices:
    for name, value in _fields(source[k]):
      array = np.asarray(value)
      if array.dtype.hasobject:  # Its bytes would be addresses.
        data = repr(value).encode()
      else:
        data = (np.sort(array, axis=None) if sort else array).tobytes()
      whole.update(data)
      digests[name].append(xxhash.xxh3_128_digest(data))
      if array.size == 1 and array.dtype.kind in 'biu':
        integers[name].append(int(array.item()))
  return _Pass(whole.hexdigest(), digests, integers)


def _stable(first: _Pass, second: _Pass) -> dict[str, list[bytes]]:
  return {k: x for k, x in first.digests.items() if x == second.digests[k]}


def _follow_index(values: Sequence[int], indices: Sequence[int]) -> bool:
  """Returns whether these are row numbers, or sorted or alternating labels."""
  if len(values) != len(indices):
    return False
  ordered = [x for _, x in sorted(zip(indices, values, strict=True))]
  period = max(1, max(values) + 1)
  return ordered == sorted(values) or values == [k % period for k in indices]


def _identify(
  stable: Mapping[str, list[bytes]], first: _Pass, indices: Sequence[int]
) -> bool:
  """Returns whether other data would differ in one of the stable fields."""
  return any(
    len(set(digests)) > 1 and not _follow_index(first.integers[name], indices)
    for name, digests in stable.items()
  )


@functools.lru_cache(maxsize=1)  # A run describes its source several times.
def _warn(source_id: int, name: str) -> None:
  del source_id
  logging.warning(
    'samples.describe cannot identify the data of %s, because its samples change'
    ' at random. Islands with equally many rows may be taken to have the same'
    ' data. Return a key of your own from describe_data, such as'
    " ('my-data-v1', len(source)).",
    name,
  )


def of(source: grain.RandomAccessDataSource) -> str:
  """Returns a key that is the same for every copy of the data."""
  count = len(source)
  indices = [round(k) for k in np.linspace(0, count - 1, min(count, _ROWS))]
  first = _read(source, indices)
  # A few samples could be augmented in the same way twice.
  repeats = math.ceil(_READS_MIN / max(1, count))
  if all(_read(source, indices).key == first.key for _ in range(repeats)):
    return first.key
  indices *= repeats
  first = _read(source, indices)
  stable = _stable(*(_read(source, indices, sort=True) for _ in range(2)))
  stable |= _stable(first, _read(source, indices))
  if not _identify(stable, first, indices):
    _warn(id(source), type(source).__name__)
  return hashlib.sha256(
    repr((count, sorted(stable.items()))).encode()
  ).hexdigest()


def _sample(
  source: grain.RandomAccessDataSource, indices: Sequence[int]
) -> tuple[_Pass, _Pass]:
  """Reads each row once, and digests its values as they are and sorted."""
  # A source may refill one array for every row.
  rows = [copy.deepcopy(dict(_leaves(source[k]))) for k in indices]
  places = range(len(rows))
  return _read(rows, places), _read(rows, places, sort=True)


def sampled(source: grain.RandomAccessDataSource) -> str:
  """Returns a key of the length and of 16 rows, or '' if they identify nothing.

  What random augmentation changes is left out.
  """
  count = len(source)
  last = _COMPARED_ROWS - 1
  indices = [k * (count - 1) // last for k in range(_COMPARED_ROWS)]
  first, first_sorted = _sample(source, indices)
  again, again_sorted = _sample(source, indices)
  stable = _stable(first_sorted, again_sorted) | _stable(first, again)
  if first.key != again.key and not _identify(stable, first, indices):
    return ''
  return xxhash.xxh3_64_hexdigest(
    repr((count, sorted(stable.items()))).encode()
  )
