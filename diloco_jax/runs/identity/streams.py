"""Digests the batches that the islands of one process read, and checks the first."""

from collections.abc import Iterator
import contextlib
import itertools
import pathlib
import threading

import xxhash

from diloco_jax.config import reporting
from diloco_jax.config.schema import RunConfig
from diloco_jax.data import entry
from diloco_jax.data.feed import Feed
from diloco_jax.errors import UserError
from diloco_jax.host import extensions
from diloco_jax.pytrees import PyTree
from diloco_jax.runs.assembly import first_batches
from diloco_jax.runs.assembly import task_factory
from diloco_jax.runs.assembly import workers
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.runs.identity import programs
from diloco_jax.runs.identity import record
from diloco_jax.runs.identity import work
from diloco_jax.runs.identity.record import Stream
from diloco_jax.tasks.base import Task


def extended(stream: Stream, batch: PyTree) -> Stream:
  """Returns a stream with one more batch."""
  own = workers.digest(batch)
  return stream._replace(
    first=(*stream.first, own)[: workers.COUNT],
    length=stream.length + 1,
    digest=xxhash.xxh3_64_intdigest(own.to_bytes(8), stream.digest),
  )


def round_size(batches: Iterator[PyTree]) -> int:
  clients = entry.sampled_clients(batches)
  return clients.steps * clients.batch if clients else 0


def read(task: Task, stream: Stream, count: int) -> Iterator[Stream]:
  """Reads a stream from its beginning, and yields it after each batch."""
  batches = Reader(task).open(stream.position)
  start = Stream(stream.island, stream.position, stream.key)
  first = itertools.islice(batches, count)
  return itertools.accumulate(first, extended, initial=start)


class Streams:
  """Adds to the newest stage of a run, if it has one. Threads may share it.

  A syncer merges steps that no checkpoint has, so the record is whole only once every
  island has ended. A runtime that `rolls_back` to a checkpoint calls `save` before it.
  """

  def __init__(
    self, workdir: pathlib.Path | None = None, *, rolls_back: bool = False
  ) -> None:
    stored = record.read(workdir) if workdir else record.Record([])
    self._stage = stored.stages[-1] if stored.stages else record.Stage('')
    self._workdir = None if self._stage.parts is None else workdir
    self._rolls_back = rolls_back
    self._name = record.new_name()
    self._loss: tuple[int, str] | None = None
    self._streams: dict[object, Stream] = {}
    self._training = 0  # The islands that have begun and not ended.
    self._is_due = False  # The last attempt to save has failed.
    self._lock = threading.RLock()
    self.refusal: first_batches.EqualBatchesError | None = None
    self._comparison: first_batches.Comparison | None = None
    if not stored.began_earlier:
      self._comparison = first_batches.Comparison()

  def begin(self, island: int, task: Task, batch: PyTree) -> None:
    """Records that an island trains, and a user's loss, given a batch's shapes."""
    with self._lock:
      self._training += 1
      if self.is_recorded and not self._loss and not work.is_built_in(task):
        self._loss = island, ''
        with contextlib.suppress(Exception):  # It may need concrete values.
          self._loss = island, programs.loss(task, batch)
      self._try_to_save()

  def end(self) -> None:
    with self._lock:
      self._training -= 1
      self._try_to_save()

  def watch(
    self, feed: Feed, run: RunConfig, task: Task, stream: Stream
  ) -> None:
    """Follows an island's feed from the beginning of an empty stream."""
    if Reader(task).pipeline is None:
      stream = stream._replace(round_size=round_size(feed.source))
      feed.watcher = _Watcher(self, run, task, stream)

  def compare(self, stream: Stream) -> None:
    """Raises UserError if another data shard has begun like this one."""
    samples = stream.position.samples
    if self._comparison is not None and not samples.begin:
      shard = samples.lane, samples.lanes, stream.key
      try:
        self._comparison.add(stream.island, shard, stream.first)
      except first_batches.EqualBatchesError as error:
        self.refusal = error
        raise

  def update(self, name: object, stream: Stream) -> None:
    self._streams[name] = stream
    # A resume compares the first batches, also after a kill.
    has_first = stream.length == workers.COUNT and not self._rolls_back
    if self._is_due or (has_first and not stream.position.samples.begin):
      self._try_to_save()

  def _try_to_save(self) -> None:
    self._is_due = True
    with contextlib.suppress(OSError):  # The disk may be full.
      self.save()
      self._is_due = False

  def save(self) -> None:
    """Raises OSError if the record cannot be written."""
    if self._workdir is None:
      return
    with self._lock:
      is_whole = self._rolls_back or not self._training
      reading = record.Reading(self._loss, [*self._streams.values()], is_whole)
      record.write_reading(self._workdir, self._stage, self._name, reading)

  @property
  def is_recorded(self) -> bool:
    return self._workdir is not None


class _Watcher:
  """Follows one feed."""

  def __init__(
    self, streams: Streams, run: RunConfig, task: Task, stream: Stream
  ) -> None:
    self._streams, self._run = streams, run
    self._stream, self._name = stream, object()
    self._is_compared = first_batches.is_compared(task)
    self._needs_all = streams.is_recorded and work.data_version(task) is None
    has_own_size = stream.island == 0 or bool(run.launch.unequal)
    self._checks_size = has_own_size and extensions.is_path(run.task)

  def see(self, batch: PyTree) -> None:
    if self._streams.refusal:  # The other islands must not complete the run.
      raise self._streams.refusal
    if self._checks_size:
      self._checks_size = False
      try:
        task_factory.check_batch(self._run, batch)
      except UserError as error:
        reporting.warn(str(error))
    if self._stream.length >= workers.COUNT and not self._needs_all:
      return
    stream = self._stream = extended(self._stream, batch)
    self._streams.update(self._name, stream)
    # The further indices of a trace may well have the data of the first ones.
    is_configured = stream.position.samples.lane < self._run.island_count
    if self._is_compared and is_configured and stream.length == workers.COUNT:
      self._streams.compare(stream)

  def turn_to(self, lane: int, position: int) -> None:
    island, before, key, *_ = self._stream
    samples = before.samples._replace(lane=lane, begin=position)
    self._stream = Stream(island, before._replace(samples=samples), key)
    self._name = object()
