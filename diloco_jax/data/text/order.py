"""The order in which each lane reads the windows of a token stream.

Each epoch shuffles blocks of consecutive windows and cuts the result into one
contiguous part per lane. A lane reads its part in groups of `GROUP_BLOCKS`
blocks and shuffles the windows within each group. An island therefore needs
only a few blocks at a time, and shares only the two at the ends of its part.

Stored positions refer to this order, so a change to it, including its
constants, needs a new reader in `migrations.readers`.
"""

from collections.abc import Iterator
import functools
import hashlib
from typing import NamedTuple

from grain import experimental as grain_experimental
import numpy as np
from numpy.typing import NDArray

from diloco_jax.protocol.mixing import Interleaving as Interleaving
from diloco_jax.protocol.mixing import Mixtures as Mixtures

BLOCK_TOKENS = 2**16
# A small corpus has smaller blocks, so that it is shuffled as thoroughly.
BLOCKS_MIN = 4096
GROUP_BLOCKS = 64
# Grain's index shuffle is slow for fewer elements, so these are tabulated.
_TABLE_MAX = 2**16


@functools.lru_cache(maxsize=256)
def _table(count: int, digest: bytes) -> NDArray[np.uint16]:
  """Returns a permutation that does not depend on NumPy's random streams."""
  keys = np.frombuffer(hashlib.shake_128(digest).digest(8 * count), '<u8')
  return np.argsort(keys, kind='stable').astype(np.uint16)


def shuffled(index: int, count: int, *key: int | str) -> int:
  """Returns element `index` of the permutation of range(count) for `key`."""
  digest = hashlib.sha256(' '.join(map(str, key)).encode()).digest()
  if count <= _TABLE_MAX:
    return int(_table(count, digest)[index])
  seed = int.from_bytes(digest[:4])
  # Grain's shuffle is no permutation if its largest index is a power of four
  # from 2**16 on, so that index is kept odd and the extra element is skipped.
  largest = (count - 1) | 1
  while True:
    index = grain_experimental.index_shuffle(index, largest, seed, 4)
    if index < count:
      return index


class Group(NamedTuple):
  """Consecutive samples of a lane that are shuffled among themselves."""

  epoch: int
  begin: int  # The lane's position at the first sample.
  start: int  # Where the group starts in the epoch's shuffled blocks.
  size: int

  @property
  def end(self) -> int:
    return self.begin + self.size


class BlockOrder:
  """Maps a lane and a position to a window in constant time.

  Position k of lane m is sample `k * lanes + m` of the run, and each `windows`
  consecutive samples of the run are an epoch that has every window once.
  """

  def __init__(self, windows: int, sequence: int, lanes: int, seed: str):
    assert windows >= lanes > 0
    self.windows = windows
    self.lanes = lanes
    self.block_size = max(
      1, min(BLOCK_TOKENS // sequence, windows // BLOCKS_MIN)
    )
    self.group_size = GROUP_BLOCKS * self.block_size
    self._seed = seed

  def group(self, lane: int, position: int) -> Group:
    """Returns the group that contains a position."""
    epoch, sample = divmod(position * self.lanes + lane, self.windows)
    row, part = divmod(sample, self.lanes)
    rows, longer = divmod(self.windows, self.lanes)
    within = row % self.group_size
    first = row - within
    return Group(
      epoch=epoch,
      begin=position - within,
      start=part * rows + min(part, longer) + first,
      size=min(self.group_size, rows + (part < longer) - first),
    )

  def window(self, lane: int, position: int) -> int:
    """Returns the window at a position of a lane."""
    group = self.group(lane, position)
    place = group.start + shuffled(
      position - group.begin, group.size, self._seed, group.epoch, group.start
    )
    slot, within = divmod(place, self.block_size)
    return self._first_window(group.epoch, slot) + within

  def block(self, window: int) -> range:
    """Returns the windows of the block that contains a window."""
    first = window - window % self.block_size
    return range(first, min(first + self.block_size, self.windows))

  def blocks(self, group: Group) -> Iterator[range]:
    """Yields the blocks that a group reads from."""
    first = group.start // self.block_size
    last = (group.start + group.size - 1) // self.block_size
    for slot in range(first, last + 1):
      yield self.block(self._first_window(group.epoch, slot))

  def _first_window(self, epoch: int, slot: int) -> int:
    whole = self.windows // self.block_size
    # An incomplete last block stays in the last slot.
    block = shuffled(slot, whole, self._seed, epoch) if slot < whole else slot
    return block * self.block_size
