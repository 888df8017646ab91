"""Computes the order of Grain's shuffle for many rows at once.

Grain encrypts an index with a 16-bit cipher until the result is a row, which takes
65,536 / rows attempts. A table of that cipher makes each attempt one lookup. The result
is compared with Grain's own, which is used instead if a later version differs.
"""

from collections.abc import Callable
import functools

from grain import python as grain
import numpy as np

_FEW_ROWS = 4096  # With more rows, Grain needs few attempts.
_BYTES = np.arange(256, dtype=np.uint8)
_ATTEMPTS_AT_ONCE = 64
_WALKED_IN_PYTHON = 48


def _keys(seed: int) -> list[int]:
  """Returns the four words that C++ generates from `std::seed_seq{seed}`."""
  words, mask = [0x8B8B8B8B] * 4, 0xFFFFFFFF
  for k in range(4):
    x = words[k] ^ words[(k + 1) % 4] ^ words[k - 1]
    first = 1664525 * (x ^ x >> 27) & mask
    second = first + (1, 1 + seed, 2, 3)[k] & mask
    words[(k + 1) % 4] = words[(k + 1) % 4] + first & mask
    words[(k + 2) % 4] = words[(k + 2) % 4] + second & mask
    words[k] = second
  for k in range(4):
    x = words[k] + words[(k + 1) % 4] + words[k - 1] & mask
    first = 1566083941 * (x ^ x >> 27) & mask
    second = first - k & mask
    words[(k + 1) % 4] ^= first
    words[(k + 2) % 4] ^= second
    words[k] = second
  return words


def _mixed(x: np.ndarray) -> np.ndarray:
  """Applies the cipher's round function to bytes."""
  rotated = x + x | x >> 7
  mixed: np.ndarray = rotated & x ^ (rotated + rotated | rotated >> 7)
  return mixed


@functools.lru_cache(maxsize=256)  # This is 32 MiB, which all islands share.
def _table(seed: int) -> np.ndarray:
  """Returns the encryption of every 16-bit number."""
  keys = [np.uint8(x & 255) for x in _keys(seed)]
  # The first round is computed for 256 values, and then broadcast.
  left = _BYTES[:, None] ^ (_mixed(_BYTES) ^ keys[0])
  right = _mixed(left) ^ (_BYTES ^ keys[1])
  left ^= _mixed(right) ^ keys[2]
  right ^= _mixed(left) ^ keys[3]
  table: np.ndarray = left.astype(np.uint16) << 8 | right
  return table.ravel()


@functools.lru_cache(maxsize=2**12)
def _block(rows: int, seed: int, positions: range) -> np.ndarray:
  """Encrypts all positions together, until each has become a row."""
  epochs, x = np.divmod(np.array(positions), rows)
  distinct, which = np.unique(epochs, return_inverse=True)
  tables = np.concatenate([_table((seed + int(k)) % 2**32) for k in distinct])
  found: np.ndarray = np.empty_like(x)
  left, offsets = np.arange(len(x)), which << 16
  while len(left) > _WALKED_IN_PYTHON:
    attempts = np.empty((_ATTEMPTS_AT_ONCE, len(left)), np.uint16)
    for attempt in attempts:
      x = tables.take(offsets + x, out=attempt, mode='wrap')
    first = attempts[(attempts < rows).argmax(0), np.arange(len(left))]
    found[left], goes_on = first, first >= rows
    left, offsets, x = left[goes_on], offsets[goes_on], x[goes_on]
  # Python is faster than NumPy for the last few.
  for k, offset, value in zip(left, offsets, x.tolist(), strict=True):
    table = tables[offset:].data
    row = table[value]
    while row >= rows:
      row = table[row]
    found[k] = row
  return found


def _from_tables(rows: int, seed: int, positions: range) -> list[int]:
  """Cuts the positions out of whole blocks, which also serve the next batches."""
  lanes = positions.step
  first, lane = divmod(positions.start, lanes)
  # A block spans at most 24 epochs, each of which needs a table.
  size = min(512, max(1, 24 * rows // lanes))
  numbers = range(first // size, (first + len(positions) - 1) // size + 1)
  span = size * lanes
  blocks = [
    _block(rows, seed, range(k * span + lane, (k + 1) * span, lanes))
    for k in numbers
  ]
  chosen = np.concatenate(blocks)[first % size :][: len(positions)]
  return list(chosen.tolist())


@functools.lru_cache(maxsize=256)
def of(rows: int, seed: int) -> Callable[[range], list[int]]:
  """Returns a function from positions, which continue over the epochs, to rows."""
  dataset = grain.MapDataset.source(range(rows)).seed(seed).shuffle()

  def from_grain(positions: range) -> list[int]:
    return [dataset[k] for k in positions]

  derived = getattr(dataset, '_seed', None)
  if not 1 < rows < _FEW_ROWS or derived is None:
    return from_grain
  probe = range(rows - 2, rows + 2)
  if _block(rows, derived, probe).tolist() != from_grain(probe):
    return from_grain
  return functools.partial(_from_tables, rows, derived)
