"""Computes the order of Grain's shuffle for many rows at once.

Grain encrypts an index with a 16-bit cipher until the result is a row, which takes
65,536 / rows attempts. A table of that cipher makes each attempt two lookups. The result
is compared with Grain's own, which is used instead if a later version differs.
"""

from collections.abc import Callable
import functools

from grain import python as grain
import numpy as np

_FEW_ROWS = 4096  # With more rows, Grain needs few attempts.
_ATTEMPTS_AT_ONCE = 64
_WALKED_IN_PYTHON = 24


def _keys(seeds: np.ndarray) -> np.ndarray:
  """Returns the four words that C++ generates from each `std::seed_seq{seed}`."""
  words, mask = np.full((4, len(seeds)), 0x8B8B8B8B), 0xFFFFFFFF
  for k in range(4):
    x = words[k] ^ words[(k + 1) % 4] ^ words[k - 1]
    first = 1664525 * (x ^ x >> 27) & mask
    second = first + (1 + seeds if k == 1 else max(k, 1)) & mask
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


@functools.cache
def _table() -> np.ndarray:
  """Returns every 16-bit number after two of the four rounds, with keys of zero."""
  right = np.arange(256, dtype=np.uint8)
  left = right[:, None] ^ _mixed(right)
  table: np.ndarray = left.astype(np.intp) << 8 | right ^ _mixed(left)
  return table.ravel()


@functools.lru_cache(maxsize=2**11)
def _block(rows: int, seed: int, positions: range) -> np.ndarray:
  """Encrypts all positions together, until each has become a row."""
  epochs, x = np.divmod(np.array(positions), rows)
  k0, k1, k2, k3 = _keys((seed + epochs) % 2**32) & 255
  # The keys enter by XOR. Between attempts, x already contains the first one.
  keys = np.stack([k0 << 8, k2 << 8 | k1, k0 << 8 | k3])
  table, x = _table(), x ^ keys[0]
  found: np.ndarray = np.empty_like(x)
  left = np.arange(len(x))
  while len(left) > _WALKED_IN_PYTHON:
    first, middle, last = keys[:, left]
    attempts = np.empty((_ATTEMPTS_AT_ONCE, len(left)), np.intp)
    for attempt in attempts:
      x = np.bitwise_xor(table[table[x] ^ middle], last, attempt)
    attempts = attempts ^ first
    row = attempts[(attempts < rows).argmax(0), np.arange(len(left))]
    found[left], goes_on = row, row >= rows
    left, x = left[goes_on], x[goes_on]
  # Python is faster than NumPy for the last few.
  lookup = table.astype(np.uint16).data
  for k, value in zip(left, x.tolist(), strict=True):
    first, middle, last = keys[:, k].tolist()
    while (value := lookup[lookup[value] ^ middle] ^ last) ^ first >= rows:
      pass
    found[k] = value ^ first
  return found


def _from_table(rows: int, seed: int, positions: range) -> list[int]:
  """Cuts the positions out of whole blocks, which also serve the next batches."""
  lanes = positions.step
  first, lane = divmod(positions.start, lanes)
  # With few rows, each position needs many attempts, so the blocks are smaller.
  size = min(1024, 24 * rows)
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
  return functools.partial(_from_table, rows, derived)
