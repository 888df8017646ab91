"""Positions in the training data, as the reader takes them and runs store them."""

from typing import NamedTuple

from diloco_jax.protocol import branch_point
from diloco_jax.protocol import messages as m
from diloco_jax.protocol import mixing
from diloco_jax.protocol import sample_ranges
from diloco_jax.protocol.sample_ranges import Ledger
from diloco_jax.telemetry.jsonl import Row


class Position(NamedTuple):
  """Where one island reads next.

  Attributes:
    samples: The data shard and the next sample in it.
    shuffle: Selects the order of a declared data set. None is the task's own.
    mixtures: The earlier weights of the sources.
    sources: Where each source began, or nothing if all began at their first row.
    phase: That of `samples.Clients`.
  """

  samples: m.SampleRange
  shuffle: int | None = None
  mixtures: tuple[m.Mixture, ...] = ()
  sources: mixing.Positions = ()
  phase: int = 0

  @classmethod
  def of(cls, start: m.Start) -> 'Position':
    """Returns the position that the syncer has assigned to an island."""
    return cls(start.samples, start.shuffle, start.mixtures, start.sources)


class CommonPosition(NamedTuple):
  """The position of islands that all read equally many rows in each step.

  It takes the place of the syncer's ledger in a run without a syncer.

  Attributes:
    sample: The next sample of the first island. In a branch, each shard may be
      ahead of it by a constant.
    weights: The weights of the sources; empty for undeclared data.
    sources: Where each of them was when these weights began to apply.
    removed: Where the sources stopped that the run no longer trains on.
    shuffle: How often the list of sources has changed, which seeds new ones.
    islands: Their number, if a branch has kept another number of shards. The
      islands then read batches from all shards in turn.
    batch: The rows in each of those batches.
  """

  sample: int = 0
  weights: tuple[float, ...] = ()
  sources: mixing.Positions = ()
  removed: mixing.Positions = ()
  shuffle: int = 0
  islands: int = 0
  batch: int = 0

  @property
  def keys(self) -> tuple[str, ...]:
    return tuple(x.key for x in self.sources)

  def _samples(self) -> list[int]:
    """Returns the next sample in each shard of declared data."""
    firsts = mixing.first_samples(self.sources)
    read = self.sample - firsts[0] if firsts else 0
    if not self.islands:
      return [x + read for x in firsts]
    batches = read // self.batch * self.islands
    return [
      x - self.batch * ((k - batches) // len(firsts))
      for k, x in enumerate(firsts)
    ]

  def of_island(self, index: int, shards: int) -> Position:
    begins = self._samples() or [self.sample] * shards
    shard = index % len(begins)
    samples = m.SampleRange(shard, len(begins), begins[shard], -1)
    if not self.shuffle and not any(mixing.first_samples(self.sources)):
      return Position(samples)
    return Position(samples, self.shuffle, sources=self.sources)

  def by_source(self) -> dict[str, m.SourcePosition]:
    """Returns the current position of every source that the run has had."""
    current = _origin(self.weights, self.sources).positions(
      self.shuffle, self._samples()
    )
    return {x.key: x for x in (*self.removed, *current)}

  def for_data(
    self, data: mixing.Origin | None, shards: int, batch: int = 0
  ) -> 'CommonPosition':
    """Returns the position from which the run goes on with this data."""
    if data is None:
      return CommonPosition(self.sample)
    weights = data.sources.weights
    if (data.keys, weights) == (self.keys, self.weights):
      return self
    if not self.sources and not self.removed:
      # The data is taken to be what was read so far.
      sources = mixing.first_positions(data.keys, (), self.shuffle, shards)
      return CommonPosition(self.sample, weights, sources, shuffle=self.shuffle)
    known = self.by_source()
    shuffle = self.shuffle + (data.keys != self.keys)
    carried = mixing.carry(data.keys, known)
    kept = len(carried[0].counts) if carried else shards
    sources = mixing.first_positions(data.keys, carried, shuffle, kept)
    removed = tuple(x for x in known.values() if x.key not in data.keys)
    sample = mixing.first_samples(sources)[0]
    turns = (0, 0) if kept == shards else (shards, batch)
    return CommonPosition(sample, weights, sources, removed, shuffle, *turns)

  def as_ledger(self, shards: int, rows: int) -> Ledger:
    """Returns the unread samples, given the rows of declared data."""
    if not self.sources:
      return Ledger(_pool([self.sample] * shards))
    origins = {x.key: _origin((1.0,), (x,)) for x in self.removed}
    begins = {x.key: list(x.counts) for x in self.removed}
    origins[''] = _origin(self.weights, self.sources)
    begins[''] = self._samples()
    # No island has data with such a key, so each source is carried into its own.
    return Ledger(
      divisions={
        f'program{k}': sample_ranges.Division(
          0 if k else rows, len(x), self.shuffle, _pool(x)
        )
        for k, x in begins.items()
      },
      origins={f'program{k}': x for k, x in origins.items()},
    )

  @classmethod
  def at_branch(
    cls, point: branch_point.Point, shards: int
  ) -> 'CommonPosition':
    """Returns the position from which `for_data` continues a parent's data."""
    ledger = branch_point.with_lanes(point, shards)
    return cls(
      sample=max(sample_ranges.frontiers(ledger.pool)),
      removed=tuple(branch_point.positions(ledger).values()),
      shuffle=len(ledger.divisions),
    )

  @classmethod
  def from_json(cls, stored: Row) -> 'CommonPosition':
    """Returns the inverse of `_asdict` after a round trip through JSON."""
    return cls(
      stored['sample'],
      tuple(stored['weights']),
      mixing.from_json(stored['sources']),
      mixing.from_json(stored['removed']),
      stored['shuffle'],
      stored.get('islands', 0),
      stored.get('batch', 0),
    )


def _origin(
  weights: tuple[float, ...], sources: mixing.Positions
) -> mixing.Origin:
  keys = tuple(x.key for x in sources)
  return mixing.Origin(m.Sources('', weights), keys=keys, carried=sources)


def _pool(begins: list[int]) -> sample_ranges.Ranges:
  return tuple(
    m.SampleRange(k, len(begins), x, -1) for k, x in enumerate(begins)
  )
