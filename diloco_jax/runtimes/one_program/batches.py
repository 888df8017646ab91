"""Reads the rows that this process's devices train on."""

from collections.abc import Iterable, Iterator, Mapping
import contextlib
import pathlib

import jax
import numpy as np

from diloco_jax.data import feed
from diloco_jax.data import samples
from diloco_jax.data import worker
from diloco_jax.data.text import mixture
from diloco_jax.protocol import mixing
from diloco_jax.pytrees import PyTree
from diloco_jax.runs.corpus.positions import CommonPosition
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.runs.identity.record import Stream
from diloco_jax.runs.identity.streams import Streams
from diloco_jax.runtimes.one_program.program import Program
from diloco_jax.telemetry.metrics import DataTimes
from diloco_jax.training import local_shards
from diloco_jax.training import validation
from diloco_jax.training.microbatches import Counts
from diloco_jax.training.microbatches import TokenCounts

# The tokens in each microbatch, by 'ISLAND:FIRST_ROW'. Replicas have the same keys.
Tokens = Mapping[str, list[float]]


def _rows(batch: PyTree, first: int, count: int) -> PyTree:
  return jax.tree.map(lambda x: x[first : first + count], batch)


class _InTurn(Iterator[PyTree]):
  """One island's batches, if all islands read another number of shards in turn."""

  def __init__(
    self, batches: Iterator[PyTree], start: CommonPosition, island: int
  ):
    self._batches = batches
    self._island = island
    self._islands = start.islands
    self._firsts = mixing.first_samples(start.sources)
    self.batch = start.batch
    self.position = start.sample

  def __next__(self) -> PyTree:
    step = (self.position - self._firsts[0]) // self.batch
    turn, shard = divmod(step * self._islands + self._island, len(self._firsts))
    worker.Order(0, self._firsts[shard] + turn * self.batch, shard).point(
      self._batches
    )
    self.position += self.batch
    return next(self._batches)


class Batches:
  """The batches of the islands that have a device in this process.

  Of the built-in text, it reads only the rows of those devices. Any other task
  makes whole batches.
  """

  def __init__(
    self,
    program: Program,
    step: int,
    position: CommonPosition | None = None,
    workdir: pathlib.Path | None = None,
  ):
    """Begins after `step`, by default as if the data had never changed."""
    self._program = program
    self._step = step
    run, task, rows = program.run, program.task, program.trainer.batch_rows
    self._counter = TokenCounts(task, run.inner.accumulate)
    reader = Reader(task)
    position = position or CommonPosition(step * rows)
    takes_turns = bool(position.islands)
    is_divided = (
      jax.process_count() > 1 and bool(reader.text) and not takes_turns
    )
    self._pieces: dict[int, list[range]] = {}  # The rows to read, by island.
    shape = run.island_count, rows
    for islands, part in sorted(
      local_shards.held_by(jax.process_index(), program.batch_sharding, shape)
    ):
      for m in range(*islands):
        earlier = self._pieces.get(m, [])
        self._pieces[m] = (
          [*earlier, range(*part)] if is_divided else [range(rows)]
        )
    self._feeds: dict[int, feed.Feed] = {}
    self.streams = streams = Streams(workdir, rolls_back=True)
    streams.begin(-1, task, program.trainer.batch_shapes)
    with contextlib.ExitStack() as opened:
      for m, pieces in self._pieces.items():
        start = position.of_island(m, run.island_count)
        batches = reader.open(start, seeks=takes_turns)
        if takes_turns:
          batches = _InTurn(batches, position, m)
        if is_divided:
          assert isinstance(batches, samples.Batches)
          batches = mixture.Pieces(batches, pieces)
        self._feeds[m] = feed.start(batches, run.data.workers, run.data.stall_s)
        opened.callback(self._feeds[m].close)
        if not takes_turns:
          stream = Stream(m, start, ''.join(position.keys))
          streams.watch(self._feeds[m], run, task, stream)
      self.close = opened.pop_all().close
    self._endless = {m: validation.endless(x) for m, x in self._feeds.items()}
    self._piece_rows = len(pieces[0])
    self._piece_shapes = jax.tree.map(
      lambda x: x.update(shape=(self._piece_rows, *x.shape[1:])),
      program.trainer.batch_shapes,
    )

  def _read(self) -> dict[tuple[int, int], PyTree]:
    """Returns the pieces of the next batches, by island and first row."""
    found = {}
    for m, pieces in self._pieces.items():
      batch = jax.tree.map(
        lambda x: np.asarray(x, jax.dtypes.canonicalize_dtype(x.dtype)),
        next(self._endless[m]),
      )
      for k, rows in enumerate(pieces):
        piece = _rows(batch, k * len(rows), len(rows)) if pieces[1:] else batch
        validation.check_alike(piece, self._piece_shapes, self._step)
        found[m, rows.start] = piece
    self._step += 1
    return found

  def _count(self, piece: PyTree) -> list[float]:
    shares = self._counter.of(piece).tolist()
    total = validation.batch_tokens(self._program.task, piece)
    return [total * x / (sum(shares) or 1) for x in shares]

  def take(self) -> tuple[PyTree, Tokens]:
    """Returns the next batches on the mesh, and the tokens that were read here."""
    program, pieces = self._program, self._read()

    def place(like: jax.ShapeDtypeStruct, *values: PyTree) -> jax.Array:
      by_piece = dict(zip(pieces, values, strict=True))
      shape = program.run.island_count, *like.shape

      def shard(index: tuple[slice, ...] | None) -> PyTree:
        islands, (begin, end), *_ = local_shards.part_of(index or (), shape)
        first = begin - begin % self._piece_rows
        return np.stack(
          [
            by_piece[m, first][begin - first : end - first]
            for m in range(*islands)
          ]
        )

      return jax.make_array_from_callback(shape, program.batch_sharding, shard)

    placed = jax.tree.map(place, program.trainer.batch_shapes, *pieces.values())
    return placed, {
      f'{m}:{row}': self._count(x) for (m, row), x in pieces.items()
    }

  def total(self, of_processes: Iterable[Tokens]) -> Counts:
    """Returns the tokens in each microbatch of each island."""
    run = self._program.run
    counts = np.zeros((run.island_count, run.inner.accumulate), np.float32)
    for key, tokens in {
      k: x for y in of_processes for k, x in y.items()
    }.items():
      counts[int(key.partition(':')[0])] += tokens
    return counts

  def times(self) -> DataTimes:
    """Returns what the batches have cost this process."""
    feeds = self._feeds.values()
    return DataTimes(
      sum(x.wait_s for x in feeds),
      sum(x.work_s for x in feeds),
      sum(x.restarts for x in feeds),
    )
