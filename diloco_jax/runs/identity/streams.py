"""Digests the batches that the islands of one process read, and checks the first."""

import contextlib
import pathlib
import secrets
import threading
import time

import xxhash

from diloco_jax.config import reporting
from diloco_jax.config.schema import RunConfig
from diloco_jax.data.feed import Feed
from diloco_jax.errors import UserError
from diloco_jax.host import extensions
from diloco_jax.pytrees import PyTree
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.assembly import first_batches
from diloco_jax.runs.assembly import task_factory
from diloco_jax.runs.assembly import workers
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.runs.identity import programs
from diloco_jax.runs.identity import record
from diloco_jax.runs.identity import work
from diloco_jax.runs.identity.record import Stream
from diloco_jax.tasks.base import Task

_FLUSH_EVERY_S = 10.0


def extended(stream: Stream, batch: PyTree) -> Stream:
  """Returns a stream with one more batch."""
  own = workers.digest(batch)
  return stream._replace(
    first=(*stream.first, own)[: workers.COUNT],
    length=stream.length + 1,
    digest=xxhash.xxh3_64_intdigest(own.to_bytes(8), stream.digest),
  )


class Streams:
  """Adds to the record of a run, if it has one. Threads may share it."""

  def __init__(self, workdir: pathlib.Path | None = None) -> None:
    stored = workdir and record.read(workdir)
    self._workdir = workdir if stored else None
    self._name = record.STREAMS.format(secrets.token_hex(4))
    self._streams: dict[object, Stream] = {}
    self._lock = threading.Lock()
    self._due_at = time.monotonic() + _FLUSH_EVERY_S
    self._comparison: first_batches.Comparison | None = None
    if not (stored and stored.began_earlier):
      self._comparison = first_batches.Comparison()

  def add_loss(self, island: int, task: Task, batch: PyTree) -> None:
    """Records a user's loss, given a batch's shapes, unless another island has."""
    if self._workdir is None or work.is_built_in(task):
      return
    with self._lock, contextlib.suppress(OSError):
      if not (RunDir(self._workdir).work / record.LOSS).exists():
        digest = ''
        with contextlib.suppress(Exception):  # It may need concrete values.
          digest = programs.loss(task, batch)
        record.save(self._workdir, record.LOSS, island=island, digest=digest)

  def watch(
    self, feed: Feed, run: RunConfig, task: Task, stream: Stream
  ) -> None:
    """Follows an island's feed from the beginning of an empty stream."""
    if Reader(task).pipeline is None:
      feed.watcher = _Watcher(self, run, task, stream)

  def compare(self, stream: Stream) -> None:
    """Raises UserError if another data shard has begun like this one."""
    samples = stream.position.samples
    if self._comparison is not None and not samples.begin:
      shard = samples.lane, samples.lanes, stream.key
      self._comparison.add(stream.island, shard, stream.first)

  def update(self, name: object, stream: Stream) -> None:
    self._streams[name] = stream
    if time.monotonic() >= self._due_at:
      self.flush()

  def flush(self) -> None:
    self._due_at = time.monotonic() + _FLUSH_EVERY_S
    if self._workdir is not None and self._streams:
      with self._lock, contextlib.suppress(OSError):  # The disk may be full.
        record.save(
          self._workdir, self._name, streams=[*self._streams.values()]
        )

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
