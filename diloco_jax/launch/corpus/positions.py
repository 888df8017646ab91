"""Positions in the training data, as the reader takes them and runs store them."""

from typing import NamedTuple

from diloco_jax.protocol import messages as m
from diloco_jax.protocol import mixing
from diloco_jax.telemetry.jsonl import Row


class Position(NamedTuple):
  """Where one island reads next.

  Attributes:
    samples: The data shard and the next sample in it.
    shuffle: Selects the order of a declared data set. None is the task's own.
    mixtures: The earlier weights of the sources.
    sources: Where each source began, or nothing if all began at their first row.
  """

  samples: m.SampleRange
  shuffle: int | None = None
  mixtures: tuple[m.Mixture, ...] = ()
  sources: mixing.Positions = ()

  @classmethod
  def of(cls, start: m.Start) -> 'Position':
    """Returns the position that the syncer has assigned to an island."""
    return cls(start.samples, start.shuffle, start.mixtures, start.sources)


class CommonPosition(NamedTuple):
  """The position of islands that are all at the same sample of their shards.

  It takes the place of the syncer's ledger in a run without a syncer.

  Attributes:
    sample: The next sample of every shard.
    weights: The weights of the sources; empty for undeclared data.
    sources: Where each of them was when these weights began to apply.
    removed: Where the sources stopped that the run no longer trains on.
    shuffle: How often the list of sources has changed, which seeds new ones.
  """

  sample: int = 0
  weights: tuple[float, ...] = ()
  sources: mixing.Positions = ()
  removed: mixing.Positions = ()
  shuffle: int = 0

  @property
  def keys(self) -> tuple[str, ...]:
    return tuple(x.key for x in self.sources)

  def of_island(self, index: int, shards: int) -> Position:
    samples = m.SampleRange(index, shards, self.sample, -1)
    if not self.shuffle and not any(mixing.first_samples(self.sources)):
      return Position(samples)
    return Position(samples, self.shuffle, sources=self.sources)

  def by_source(self) -> dict[str, m.SourcePosition]:
    """Returns the current position of every source that the run has had."""
    origin = mixing.Origin(
      m.Sources('', self.weights), keys=self.keys, carried=self.sources
    )
    shards = len(mixing.first_samples(self.sources))
    current = origin.positions(self.shuffle, [self.sample] * shards)
    return {x.key: x for x in (*self.removed, *current)}

  def for_data(
    self, data: mixing.Origin | None, shards: int
  ) -> 'CommonPosition':
    """Returns the position from which the run goes on with this data."""
    if data is None:
      return CommonPosition(self.sample)
    weights = data.sources.weights
    if (data.keys, weights) == (self.keys, self.weights):
      return self
    if not self.sources:  # The data is taken to be what was read so far.
      sources = mixing.first_positions(data.keys, (), 0, shards)
      return CommonPosition(self.sample, weights, sources)
    known = self.by_source()
    shuffle = self.shuffle + (data.keys != self.keys)
    carried = mixing.carry(data.keys, known)
    sources = mixing.first_positions(data.keys, carried, shuffle, shards)
    removed = tuple(x for x in known.values() if x.key not in data.keys)
    sample = mixing.first_samples(sources)[0]
    return CommonPosition(sample, weights, sources, removed, shuffle)

  @classmethod
  def from_json(cls, stored: Row) -> 'CommonPosition':
    """Returns the inverse of `_asdict` after a round trip through JSON."""
    return cls(
      stored['sample'],
      tuple(stored['weights']),
      mixing.from_json(stored['sources']),
      mixing.from_json(stored['removed']),
      stored['shuffle'],
    )
