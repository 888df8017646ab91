"""Lets each worker of a data-parallel job read what its island would read.

The job is a single island. Each worker's loss sees only its own rows, as in PyTorch's
DDP. If the rows may be joined, the loss of the task that is made for the batch of all
workers sees them together. The islands' tasks supply the rows and the held-out data.
"""

from collections.abc import Callable, Iterator, Sequence
import contextlib
import itertools
from typing import NamedTuple, cast

import jax
import numpy as np
import xxhash

from diloco_jax.config.schema import RunConfig
from diloco_jax.data import entry
from diloco_jax.data.samples import Description
from diloco_jax.data.samples import Lease
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.protocol import branch_point
from diloco_jax.protocol import messages as m
from diloco_jax.protocol import sample_ranges
from diloco_jax.pytrees import PyTree
from diloco_jax.runs.assembly import worker_losses
from diloco_jax.runs.assembly.regrouping import Seekable
from diloco_jax.runs.corpus.positions import Position
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.tasks.base import Task
from diloco_jax.training import validation

COUNT = 5  # The first batches by which data shards are compared.


def digest(batch: PyTree) -> int:
  found = xxhash.xxh3_64()
  entry.add(found, batch)
  return found.intdigest()


class _Share(NamedTuple):
  """One worker's part of the job's samples.

  Attributes:
    rows: Its rows in each batch.
    total: The rows of all workers.
    offset: Is added to its position, in a branch of a run with several islands.
  """

  rows: int
  total: int
  offset: int

  def position(self, of_job: int) -> int:
    return max(0, self.offset - (-of_job * self.rows // self.total))


class _Joined(Iterator[PyTree]):
  """Concatenates the workers' batches."""

  def __init__(self, sources: Sequence[Iterator[PyTree]]) -> None:
    self._sources = sources

  def __next__(self) -> PyTree:
    parts = [next(x) for x in self._sources]
    return jax.tree.map(lambda *x: np.concatenate(x), *parts)


class _SeekableJoined(_Joined):
  """Has the attributes of `samples.Batches` that the syncer and `data.workers` use."""

  lane, lanes = 0, 1

  def __init__(
    self,
    sources: Sequence[Iterator[PyTree]],
    shares: Sequence[_Share],
    position: int,
  ) -> None:
    super().__init__(sources)
    self.batch = shares[0].total
    self.position = self._reached = position
    self._shares = shares

  def __next__(self) -> PyTree:
    if self.position != self._reached:
      for source, share in zip(self._sources, self._shares, strict=True):
        cast(Seekable, source).position = share.position(self.position)
    batch = super().__next__()
    self.position = self._reached = self.position + self.batch
    return batch


class Worker(NamedTuple):
  """The data shard that an island reads at the start of a run."""

  reader: Reader
  shard: int
  shards: int
  shuffle: int | None

  def open(self, begin: int) -> Iterator[PyTree]:
    samples = m.SampleRange(self.shard, self.shards, begin, -1)
    return self.reader.open(Position(samples, self.shuffle), seeks=False)

  def digests(self) -> Iterator[int]:
    with contextlib.suppress(Exception):  # Its island reports the cause.
      yield from map(digest, itertools.islice(self.open(0), COUNT))


def of(tasks: Sequence[Task], shards: int) -> list[Worker]:
  """Workers that declare the same data divide it, as the syncer has islands do."""
  readers = {id(x): Reader(x) for x in tasks}
  own = [readers[id(x)] for x in tasks]
  keys = [x.description for x in own]
  shuffles = [x for x in dict.fromkeys(keys) if x]
  return [
    Worker(reader, keys[:k].count(key), keys.count(key), shuffles.index(key))
    if key
    else Worker(reader, k, shards, None)
    for k, (reader, key) in enumerate(zip(own, keys, strict=True))
  ]


def _offset(run: RunConfig, rows: int, total: int) -> int:
  """Lets a branch's worker continue after what the parent's islands have read."""
  if branch_point.lanes_of(run.branch.ledger) <= 1:
    return 0
  of_job, own = (
    max(sample_ranges.frontiers(branch_point.with_lanes(run.branch, x).pool))
    for x in (1, run.islands)
  )
  return own - _Share(rows, total, 0).position(of_job)


def _state_shapes(task: Task) -> list[tuple[int, ...]]:
  _, state = validation.init_shapes(task, jax.random.key(0))
  return [x.shape for x in jax.tree.leaves(state)]


def _cut(state: PyTree, shapes: Sequence[tuple[int, ...]]) -> PyTree:
  """Returns the first worker's part of a state that has rows for each example."""
  leaves, structure = jax.tree.flatten(state)
  pairs = zip(leaves, shapes, strict=True)
  parts = [x[tuple(map(slice, shape))] for x, shape in pairs]
  return jax.tree.unflatten(structure, parts)


def _check_joinable(batches: Sequence[PyTree]) -> None:
  """Raises UserError unless only the lengths of the batches' arrays differ."""
  forms = [
    str(jax.tree.map(lambda x: f'{x.dtype}{list(x.shape[1:])}', batch))
    for batch in batches
  ]
  for k, form in enumerate(forms):
    if form != forms[0]:
      expected = (
        f'{forms[0]}, as from island 0, because data parallelism joins them'
      )
      where = f'task.batches, island {k}'
      raise UserError([Problem(where, f'rows of {form}', expected, 'pad them')])


def _check_no_row_state(
  task: Task, batch: PyTree, shapes: Sequence[tuple[int, ...]]
) -> None:
  """Raises UserError if a task object's state fits only its own number of rows."""
  if not any(validation.rows(batch) in x for x in shapes):
    return

  def new_state(key: jax.Array, rows: PyTree) -> PyTree:
    return task.loss(*task.init(key), rows, key, True)[1][0]

  def fits(rows: PyTree) -> bool:
    with contextlib.suppress(Exception):  # The task's code may raise anything.
      new = jax.eval_shape(new_state, jax.random.key(0), rows)
      return [x.shape for x in jax.tree.leaves(new)] == shapes
    return False

  if fits(batch) and not fits(
    jax.tree.map(lambda x: np.concatenate([x, x]), batch)
  ):
    got = 'an object whose model state has a row for each example'
    fix = 'pass a factory that makes the state for config.data.batch rows'
    raise UserError(
      [Problem('task', got, "the rows of all workers' batches", fix)]
    )


class Pooled:
  """The task of a data-parallel job, with the data of its islands.

  Attributes:
    of_one_island: The task of an island that has no settings of its own.
    evaluated_task: The task whose held-out batches are evaluated.
  """

  def __init__(
    self, run: RunConfig, whole: Task, plain: Task, tasks: Sequence[Task]
  ) -> None:
    self._whole = whole
    self._by_worker = tasks
    self._tasks = list({id(x): x for x in tasks}.values())
    self._workers = of(tasks, run.islands)
    self.of_one_island = plain
    has_demo = Reader(plain).is_demo and not any(
      x.reader.is_demo for x in self._workers
    )
    self.evaluated_task = cast(Task, self) if has_demo else plain
    self._island_state = _state_shapes(plain)
    self._has_row_state = _state_shapes(whole) != self._island_state
    firsts = [next(validation.endless(x.open(0))) for x in self._workers]
    self.rows = [validation.rows(x) for x in firsts]
    is_object = getattr(whole, 'before_regrouping', whole) is plain
    # A branch reads declared data in whole batches; see `batches`. Those of a task
    # object still consist of that object's batches.
    reads_whole = (
      branch_point.lanes_of(run.branch.ledger) > 1
      and all(x.reader.description for x in self._workers)
      and not is_object
    )
    self._shares_stream = (
      not run.migrated.repeats_workers
      and len({tuple(x.digests()) for x in self._workers}) == 1
    )
    reads_whole |= self._shares_stream and not is_object
    joins = Reader(whole).joins_batches or self._has_row_state or reads_whole
    self._has_worker_losses = not joins
    for x in firsts:
      validation.check_batch(x, 1 if joins else run.inner.accumulate)
    _check_joinable(firsts)
    self._lengths = [tuple(map(len, jax.tree.leaves(x))) for x in firsts]
    if self._has_row_state and not getattr(whole, 'joins_batches', True):
      got = 'False, for a model state with a row for each example'
      raise UserError([Problem('task.joins_batches', got, 'True', '')])
    if is_object:
      _check_no_row_state(plain, firsts[0], self._island_state)
    for task in self._tasks:  # Its `init` may prepare its `loss`.
      _state_shapes(task)
    self._total = sum(self.rows)
    self._shares = [
      _Share(n, self._total, _offset(run, n, self._total) * (x.shuffle is None))
      for x, n in zip(self._workers, self.rows, strict=True)
    ]

  def __getattr__(self, name: str) -> object:
    return getattr(self._whole, name)

  @property
  def describe_data(self) -> Callable[[], Description] | None:
    """Describes all the workers' data, if each of them declares its own."""
    found = dict.fromkeys(x.reader.description for x in self._workers)
    if None in found:
      return None
    keys, rows = zip(*filter(None, found), strict=True)
    # `Reader` shortens a long hexadecimal key, so that a single one stays as it is.
    return lambda: Description(' '.join(keys).ljust(32, '0'), sum(rows))

  def _made_for(self, batch: PyTree, *, train: bool = False) -> Task:
    """A task may rely on the batch size that it was made for."""
    is_whole = train or validation.rows(batch) == self._total
    return self._whole if is_whole else self.of_one_island

  def loss(
    self,
    params: PyTree,
    state: PyTree,
    batch: PyTree,
    key: jax.Array,
    train: bool,
  ) -> tuple[jax.Array, tuple[PyTree, dict[str, jax.Array]]]:
    if train and self._has_worker_losses:
      workers = list(zip(self._by_worker, self._lengths, strict=True))
      return worker_losses.mean_loss(workers, params, state, batch, key)
    task = self._made_for(batch, train=train)
    if self._has_row_state and task is not self._whole:
      own = _cut(state, self._island_state)
      loss, (_, metrics) = task.loss(params, own, batch, key, train)
      return loss, (state, metrics)
    return task.loss(params, state, batch, key, train)

  def batches(self, split: str, lease: Lease) -> Iterator[PyTree]:
    if split != 'train':
      if self.evaluated_task is not cast(Task, self):
        return self.evaluated_task.batches(split, lease)
      # The sites take turns, so that the first batches are a fair sample.
      turns = itertools.zip_longest(
        *(entry.held_out(x, split) for x in self._tasks)
      )
      return (x for turn in turns for x in turn if x is not None)
    # A branch reads the shards of its parent's islands in turn.
    is_branch = lease.lanes > 1 and Reader(cast(Task, self)).is_declared
    if is_branch or self._shares_stream:
      return self._whole.batches(split, lease)
    pairs = list(zip(self._workers, self._shares, strict=True))
    sources = [x.open(share.position(lease.begin)) for x, share in pairs]
    if lease.end >= 0:
      count = (lease.end - lease.begin) // self._total
      return itertools.islice(_Joined(sources), max(0, count))
    if all(hasattr(x, 'position') for x in sources):
      return _SeekableJoined(sources, self._shares, lease.begin)
    return _Joined(sources)
