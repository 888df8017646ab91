"""Maps positions in a mixture to positions in its sources (rule 18).

A position in a data shard is the sum of the rows that were read there of each
source. When the list of sources changes, a new data set begins. The sources that
were read before are *carried* into it with their counts and their order, so its
shards begin at the sums of those counts instead of at zero.
"""

from collections.abc import Iterable, Mapping, Sequence
import fractions
from typing import NamedTuple

from diloco_jax.protocol import messages as m

# The line of the event log that has the position of every source.
ROWS_READ = 'rows_read'
_DENOMINATOR_MAX = 10**12  # of a weight as a fraction

# Earlier weights of the sources, each with the position at which they ended.
Mixtures = Sequence[tuple[int, Sequence[float]]]
Positions = tuple[m.SourcePosition, ...]


class Interleaving:
  """Assigns the positions of a lane to weighted sources, without randomness.

  Each source takes its share of the positions that the sources before it leave,
  at even intervals. In any prefix of a lane, a source's count differs from its
  exact share by less than the number of sources.
  """

  def __init__(
    self,
    weights: Sequence[float],
    earlier: Mixtures = (),
    start: Sequence[int] = (),
  ):
    """Mixes by `weights`, from the end of the earlier mixtures on.

    The first mixture begins after `start` rows of each source.
    """
    self._begin = sum(start)
    self._before: Interleaving | None = None
    self._offsets = list(start) or [0] * len(weights)
    if earlier:
      self._begin, old = earlier[-1]
      self._before = Interleaving(old, earlier[:-1], start)
      self._offsets = self._before.counts(self._begin)
    exact = [fractions.Fraction(x) for x in weights]
    self._shares = [
      (x / sum(exact[k:])).limit_denominator(_DENOMINATOR_MAX)
      for k, x in enumerate(exact)
    ]

  def counts(self, position: int) -> list[int]:
    """Returns how many samples of each source precede a position."""
    if self._before is not None and position < self._begin:
      return self._before.counts(position)
    position -= self._begin
    counts = []
    for share in self._shares:
      top, bottom = share.as_integer_ratio()
      counts.append((position * top + bottom // 2) // bottom)
      position -= counts[-1]
    return [x + y for x, y in zip(self._offsets, counts, strict=True)]

  def locate(self, position: int) -> tuple[int, int]:
    """Returns the source at a position, and the position within the source."""
    pairs = zip(self.counts(position), self.counts(position + 1), strict=True)
    return next((k, a) for k, (a, b) in enumerate(pairs) if b > a)


class Origin(NamedTuple):
  """The sources of a data set, and how they were read before."""

  sources: m.Sources
  earlier: tuple[m.Mixture, ...] = ()
  keys: tuple[str, ...] = ()  # Of the sources, if they are known.
  carried: Positions = ()

  def positions(self, shuffle: int, samples: Sequence[int]) -> Positions:
    """Returns where each source is when the shards are at these samples."""
    first = first_positions(self.keys, self.carried, shuffle, len(samples))
    counts = [
      Interleaving(
        self.sources.weights, self.earlier, [x.counts[shard] for x in first]
      ).counts(sample)
      for shard, sample in enumerate(samples)
    ]
    return tuple(
      x._replace(counts=tuple(row[k] for row in counts))
      for k, x in enumerate(first)
    )


def first_positions(
  keys: Sequence[str], carried: Positions, shuffle: int, shards: int
) -> Positions:
  """Returns where each source of a data set begins."""
  known = {x.key: x for x in carried}
  return tuple(
    known.get(key, m.SourcePosition(key, shuffle, number, (0,) * shards))
    for number, key in enumerate(keys)
  )


def first_samples(carried: Positions) -> list[int]:
  """Returns the sample at which each shard of a data set begins."""
  return [sum(x) for x in zip(*(x.counts for x in carried), strict=True)]


def carry(
  keys: Sequence[str], known: Mapping[str, m.SourcePosition]
) -> Positions:
  """Returns the positions from which these sources can continue together.

  A source's order depends on its number of shards. If sources disagree on that
  number, the one that was read furthest decides, and the others start again.
  """
  found = [known[key] for key in keys if key in known]
  if not found:
    return ()
  furthest = max(found, key=lambda x: sum(x.counts))
  return tuple(x for x in found if len(x.counts) == len(furthest.counts))


def from_json(rows: Iterable[tuple[str, int, int, Sequence[int]]]) -> Positions:
  return tuple(
    m.SourcePosition(key, shuffle, number, tuple(counts))
    for key, shuffle, number, counts in rows
  )
