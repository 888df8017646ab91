"""Gives the epoch to those steps of a Grain data set that need it.

Grain encodes the epoch in the index, as `epoch * len(dataset) + position`.
`random_map` needs it for new draws, and `mix` to go on to the rows that did not
fit into its length. Other steps must not see it: a `shuffle` before a slice
would move held-out rows into the training split, and `map_with_index` would get
indices past the end. The later epochs therefore read a shallow copy of each
step, whose parents add the epoch back to the indices that it asks for.

Grain has no public way to inspect a step, so tests/data/grain_epochs_test.py
checks the names that this module relies on.
"""

import copy
from fractions import Fraction
import re
import sys

from grain import python as grain

# More than a run reads. Grain's generators take indices of 64 bits, and an
# irregular number keeps the epochs of an infinite data set apart.
_LONG_PERIOD = 0x2545F4914F6CDD1D
# These steps give the same results wherever a row is in their parent.
_MOVES_ROWS = re.compile(
  '(Batch|Concatenate|Filter|Map|Mixed|RandomMap|Repeat|(Window)?Shuffle|_WithSeed)'
  'MapDataset'
)


class _Step(grain.MapDataset):  # type: ignore[misc]  # Grain has no types.
  """One step of a data set, as the epochs after the first one read it.

  Attributes:
    offset: What the following step has removed from the index.
    varies: Whether epochs that are all alike would repeat draws or miss rows.
  """

  def __init__(self, step: grain.MapDataset, reads: Fraction | None) -> None:
    """Wraps a step and its parents.

    Args:
      step: The user's data set, which is not modified.
      reads: The number of its rows that the first epoch reads, or None if a
        later step depends on which row is at a position, as a slice or a zip does.
    """
    super().__init__()
    self.offset = 0
    self._length = len(step)
    kind = type(step).__name__
    parents = getattr(step, 'parents', ())
    if not self._length or not getattr(step, '_reseed_each_epoch', True):
      parents = ()
    weights = getattr(getattr(step, '_selection_map', None), '_proportions', ())
    is_repeat = kind == 'RepeatMapDataset'
    is_slice = kind in ('SliceMapDataset', 'ReindexMapDataset')
    self._inputs: list[_Step] = []
    for k, parent in enumerate(parents):
      if weights:
        share = Fraction(weights[k], sum(weights))
      else:
        share = Fraction(1) if is_repeat else Fraction(len(parent), len(self))
      theirs = (
        None
        if reads is None or not _MOVES_ROWS.fullmatch(kind)
        else reads * share
      )
      self._inputs.append(_Step(parent, theirs))

    is_random = getattr(step, '_rng_pool', None) is not None
    has_rows = is_slice or not parents
    misses_rows = has_rows and reads is not None and reads < self._length
    self.varies: bool = (
      is_random or misses_rows or any(x.varies for x in self._inputs)
    )
    sees_epoch = is_random or (self.varies and weights and reads is not None)
    self._period = _LONG_PERIOD if sees_epoch else self._length
    self._strides = [self._period if sees_epoch else len(x) for x in parents]
    if is_repeat:  # Even an infinite one skips whole epochs of its parent.
      self._strides = [x * -(-self._length // x) for x in self._strides]
    self._step = step
    if self.varies and parents:
      self._step = copy.copy(step)
      self._step._parents = tuple(self._inputs)

  def __len__(self) -> int:
    return self._length

  def __getitem__(self, index: int | slice) -> object:
    if isinstance(index, slice):
      return self.slice(index)
    epoch, position = divmod(int(index) + self.offset, self._period)
    for parent, stride in zip(self._inputs, self._strides, strict=True):
      parent.offset = epoch * stride
    return self._step[position]


class _Epochs(grain.MapDataset):  # type: ignore[misc]  # Grain has no types.
  """A data set whose first epoch is read as the user has built it."""

  def __init__(self, first: grain.MapDataset, later: _Step) -> None:
    super().__init__()
    self._first = first
    self._later = later

  def __len__(self) -> int:
    return len(self._first)

  def __getitem__(self, index: int) -> object:
    return (self._first if index < len(self) else self._later)[index]


def shuffled(
  source: grain.RandomAccessDataSource, seed: int
) -> grain.MapDataset:
  """Returns a source's rows without end, in another order in each epoch."""
  dataset = grain.MapDataset.source(source)
  if len(source) >= sys.maxsize:  # Grain refuses to repeat it again.
    return dataset.seed(seed).shuffle()
  if isinstance(source, grain.MapDataset):
    later = _Step(source, Fraction(len(source)))
    if later.varies:
      dataset = _Epochs(source, later)
  return dataset.seed(seed).shuffle().repeat()
