"""The one reader of training data, which every runtime uses.

A task's batches come from a built-in pipeline, from its own code with a
declaration (`describe_data`), or from its own code without one. `Reader` tells
these apart once, so that no other module of `launch` has to.
"""

from collections.abc import Iterator
import functools
import hashlib
import numbers
import re
from typing import TYPE_CHECKING, cast

from diloco_jax.data import entry
from diloco_jax.data import feed
from diloco_jax.data import options
from diloco_jax.data import source_key
from diloco_jax.data.samples import Batches
from diloco_jax.data.samples import Description
from diloco_jax.data.samples import Lease
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.protocol import messages as m
from diloco_jax.protocol import mixing
from diloco_jax.protocol.settings import Settings
from diloco_jax.pytrees import PyTree
from diloco_jax.runs.corpus.positions import Position
from diloco_jax.tasks import built_in
from diloco_jax.tasks.base import Task
from diloco_jax.training import validation

if TYPE_CHECKING:
  from diloco_jax.tasks.built_in import Pipeline
  from diloco_jax.tasks.text import TextTask


def _built_in_owner(task: Task, name: str) -> 'Pipeline | None':
  """Returns the object behind a method, unless the user has written the method."""
  method = getattr(task, name, None)
  ours = [getattr(x, name) for x in built_in.pipelines()]
  if getattr(method, '__func__', None) not in ours:
    return None
  return getattr(method, '__self__', None)


def _names_data(pipeline: 'Pipeline') -> bool:
  return bool(pipeline.data.path or getattr(pipeline.data, 'mixture', ''))


class Reader:
  """A task's training data. Creating it reads nothing, so a syncer can have one.

  Attributes:
    pipeline: The built-in task that reads the samples, if any.
    text: The same, if it reads text and its batches are not regrouped.
    declarer: The task whose `describe_data` applies to the batches, if any. An
      inherited declaration says nothing about batches that a subclass replaces.
    is_demo: Whether the pipeline falls back on its demonstration data.
  """

  def __init__(self, task: Task):
    self._task = task
    plain: Task = getattr(task, 'before_regrouping', task)
    self.pipeline = _built_in_owner(plain, 'batches')
    self.text: TextTask | None = None
    if plain is task and built_in.is_text(self.pipeline):
      self.text = self.pipeline
    self.declarer: Task | Pipeline | None = self.pipeline
    declares = callable(getattr(plain, 'describe_data', None))
    if declares and _built_in_owner(plain, 'describe_data') is None:
      self.declarer = plain
    self.is_demo = self.pipeline is not None and not _names_data(self.pipeline)

  @property
  def joins_batches(self) -> bool:
    """Whether its loss may get the concatenated batches of several workers."""
    return bool(getattr(self._task, 'joins_batches', self.pipeline is not None))

  @property
  def is_declared(self) -> bool:
    return self.declarer is not None

  @functools.cached_property
  def description(self) -> Description | None:
    """The key and rows of declared data. Raises UserError if it is malformed."""
    describe = getattr(self.declarer, 'describe_data', None)
    if describe is None:
      return None
    match found := describe():
      case (str(key), numbers.Integral() as rows) if int(rows) > 0:
        if not re.fullmatch('[0-9a-f]{32,}', key):
          key = hashlib.sha256(repr((key, int(rows))).encode()).hexdigest()
        return Description(key[:16], int(rows))
    expected = 'a string and a positive number of rows'
    raise UserError(
      [Problem('task.describe_data', repr(found)[:100], expected, '')]
    )

  @functools.cached_property
  def origin(self) -> mixing.Origin | None:
    """The keys and weights of the declared sources that are trained on."""
    if self.description is None:
      return None
    key = self.description.key
    text = self.declarer
    if not (
      built_in.is_text(text)
      and _names_data(text)
      and text.fingerprint().startswith(key)
    ):
      return mixing.Origin(m.Sources(key, (1.0,)), keys=(key,))
    weights = tuple(x.weight for x in options.sources(text.data) if x.weight)
    from diloco_jax.tasks import text as text_task

    return mixing.Origin(
      m.Sources(text.training_key()[:16], weights),
      keys=tuple(x[:16] for x in text_task.TextTask.source_keys(text)),
    )

  @functools.cached_property
  def batch_rows(self) -> int:
    """The rows in the batches that the task really yields."""
    if self.text is not None:
      return self.text.data.batch
    return validation.rows(self.first_batch())

  def first_batch(self, shards: int = 1, shuffle: int | None = None) -> PyTree:
    """Returns the first batch of shard 0. Raises UserError if there is none."""
    position = Position(m.SampleRange(0, shards, 0, -1), shuffle)
    return next(validation.endless(self.open(position)))

  def _begin(self, shard: int, shards: int) -> Iterator[PyTree]:
    return self.open(Position(m.SampleRange(shard, shards, 0, -1)))

  def common_key(self, islands: int, shards: int, *, is_shared: bool) -> str:
    """Returns a key if all islands' `samples.Batches` have equal sources, or ''.

    Reading a row may advance a source's own random generator, so rows are read
    only if neither the identity nor the length of the sources decides.

    Args:
      islands: The number of island indices.
      shards: The number of data shards.
      is_shared: Whether all islands have this task, so that the key need not
        tell its data from another task's.
    """
    try:
      sources = (
        cast(Batches, self._begin(k, shards)).source for k in range(islands)
      )
      if (first := next(sources)) is None:
        return ''
      sampled = functools.cache(lambda: source_key.sampled(first))
      for source in sources:
        if source is not first and not (
          source is not None
          and len(source) == len(first)
          and sampled()
          and source_key.sampled(source) == sampled()
        ):
          return ''
      key = '' if is_shared else sampled()
    except Exception:  # There is no source, or this machine lacks an island's.
      return ''
    # Augmentation may hide all rows, but one object is surely the same data.
    return key or f'{len(first)} rows'

  def _batches(self, task: 'Task | Pipeline', lease: Lease) -> Iterator[PyTree]:
    if self.pipeline is None:
      return entry.training(task, lease)
    return iter(task.batches('train', lease))

  def open(self, position: Position, *, seeks: bool = True) -> Iterator[PyTree]:
    """Returns the training batches from a position on.

    With `seeks`, those of a divided data set can also turn to any other sample.
    """
    lease = Lease(*position.samples)
    if position.shuffle is None or self.declarer is None:
      return _in_phase(self._batches(self._task, lease), position)
    ordered = _ordered(self.declarer, position.shuffle, position)
    regroup = getattr(self._task, 'regroup', None)

    def read(shard: int, begin: int) -> Iterator[PyTree]:
      part = lease._replace(lane=shard, begin=begin)
      return regroup(ordered, part) if regroup else self._batches(ordered, part)

    first = _in_phase(read(lease.lane, lease.begin), position)
    if not seeks or feed.can_turn(first, lease.lanes):
      return first
    return feed.Reopened(first, read, lease.lane)

  def open_at_start(
    self, start: m.Start, settings: Settings
  ) -> tuple[Iterator[PyTree], Position]:
    """Returns the batches of an island that starts, and where they begin.

    A finished run has merged a partial period. Sampled clients then begin a new
    round, so that each further period is one client's.
    """
    position = Position.of(start)
    batches = self.open(position)
    clients = entry.sampled_clients(batches)
    if clients and (clients.steps, settings.fragments) == (settings.period, 1):
      taken = clients.position // clients.batch - start.steps_missed
      clients.phase = taken % settings.period
      position = position._replace(phase=clients.phase)
    return batches, position


def _in_phase(
  batches: Iterator[PyTree], position: Position
) -> Iterator[PyTree]:
  if clients := entry.sampled_clients(batches):
    clients.phase = position.phase
  return batches


def _ordered(
  task: 'Task | Pipeline', shuffle: int, position: Position
) -> 'Task | Pipeline':
  """Returns a built-in task with a position's order; others have their own."""
  if position.sources:  # A task without a mixture has only this one.
    shuffle = position.sources[0].shuffle
  if built_in.is_text(task):
    if position.sources:
      from diloco_jax.tasks import text as text_task

      task = text_task.TextTask.with_sources_at(task, position.sources)
    if position.mixtures:
      return task.with_shuffle(shuffle, position.mixtures)
  return task.with_shuffle(shuffle) if built_in.is_pipeline(task) else task
