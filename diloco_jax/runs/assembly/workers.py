"""Lets each worker of a data-parallel job read what its island would read.

The job is a single island, whose task is made for the batch of all workers. That task
supplies the training loss, unless the rows of a batch refer to each other. The tasks of
the islands supply the rows, and the held-out data.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
import itertools
from typing import NamedTuple, Protocol, cast

import jax
import numpy as np

from diloco_jax import extensions
from diloco_jax.config import overrides
from diloco_jax.config import reporting
from diloco_jax.config.schema import RunConfig
from diloco_jax.data.samples import Description
from diloco_jax.data.samples import Lease
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.protocol import branch_point
from diloco_jax.protocol import messages as m
from diloco_jax.protocol import sample_ranges
from diloco_jax.pytrees import PyTree
from diloco_jax.runs.assembly import row_order
from diloco_jax.runs.assembly import worker_losses
from diloco_jax.runs.corpus.positions import Position
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.storage import named
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs
from diloco_jax.training import validation
from diloco_jax.training.placed_model import PlacedModel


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


class _Seekable(Protocol):
  position: int


class _Joined(Iterator[PyTree]):
  """Concatenates the workers' batches."""

  def __init__(self, sources: Sequence[Iterator[PyTree]]) -> None:
    self._sources = sources

  def __next__(self) -> PyTree:
    # This copies, because a task may reuse its buffers.
    parts = [jax.tree.map(np.array, next(x)) for x in self._sources]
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
        cast(_Seekable, source).position = share.position(self.position)
    batch = super().__next__()
    self.position = self._reached = self.position + self.batch
    return batch


class _Worker(NamedTuple):
  reader: Reader
  shard: int
  shards: int
  shuffle: int | None

  def open(self, begin: int) -> Iterator[PyTree]:
    samples = m.SampleRange(self.shard, self.shards, begin, -1)
    return self.reader.open(Position(samples, self.shuffle), seeks=False)


def _workers(run: RunConfig, tasks: Sequence[Task]) -> list[_Worker]:
  """Workers that declare the same data divide it, as the syncer has islands do."""
  readers = {id(x): Reader(x) for x in tasks}
  own = [readers[id(x)] for x in tasks]
  keys = [x.description for x in own]
  shuffles = [x for x in dict.fromkeys(keys) if x]
  return [
    _Worker(reader, keys[:k].count(key), keys.count(key), shuffles.index(key))
    if key
    else _Worker(reader, k, run.islands, None)
    for k, (reader, key) in enumerate(zip(own, keys, strict=True))
  ]


def _batch_of(worker: _Worker, number: int) -> PyTree:
  """Returns a copy of one of its first batches. Only the very first must exist."""
  batches = worker.open(0)
  batch = next(validation.endless(batches))
  return jax.tree.map(np.array, next(batches, None) if number else batch)


def _are_equal(batches: Iterable[PyTree]) -> bool:
  contents = (tuple(x.tobytes() for x in jax.tree.leaves(b)) for b in batches)
  return len(set(contents)) == 1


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


class Pooled:
  """The task of a data-parallel job, with the data of its islands.

  Attributes:
    of_one_island: The task of an island that has no settings of its own.
    evaluated_task: The task whose held-out batches are evaluated.
  """

  def __init__(
    self, run: RunConfig, whole: Task, plain: Task, tasks: Sequence[Task]
  ) -> None:
    self._run = run
    self._whole = whole
    self._by_worker = tasks
    self._tasks = list({id(x): x for x in tasks}.values())
    self._workers = _workers(run, tasks)
    self.of_one_island = plain
    has_demo = Reader(plain).is_demo and not any(
      x.reader.is_demo for x in self._workers
    )
    self.evaluated_task = cast(Task, self) if has_demo else plain
    self._island_state = _state_shapes(plain)
    self._has_row_state = _state_shapes(whole) != self._island_state
    # All checks share these, because a read may advance the task's own generator.
    self._firsts = [_batch_of(x, 0) for x in self._workers]
    self.rows = [validation.rows(x) for x in self._firsts]
    # A task that ignores its data shard would give copies of one worker's rows.
    self._reads_whole = (
      not overrides.has_sites(run)
      and _are_equal(self._firsts)
      and _are_equal(_batch_of(x, 1) for x in self._workers)
    )
    # The whole batch of a task object still consists of that object's batches.
    self._is_made_whole = not hasattr(whole, 'before_regrouping')
    self._is_settled = self._reads_whole and self._is_made_whole
    self._has_worker_losses = False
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

  def settle(self, model: PlacedModel) -> None:
    """Chooses between the loss of the whole batch and those of the workers, once."""
    if self._is_settled:
      return
    self._is_settled = True
    if self._can_join(model):
      return
    run = self._run
    reads_shards = branch_point.lanes_of(run.branch.ledger) > 1
    if (
      reads_shards
      and self._is_made_whole
      and Reader(cast(Task, self)).is_declared
    ):
      self._reads_whole = True  # See `batches`.
    elif self._has_row_state or any(
      x % run.inner.accumulate for x in self.rows
    ):
      error = ValueError('its model state or its microbatches span all workers')
      refuse_or_warn(error, has_sites=overrides.has_sites(run))
      self._reads_whole = True
    else:
      for task in self._tasks:  # Its `init` may prepare its `loss`.
        _state_shapes(task)
      self._has_worker_losses = True
      logs.remark(
        'starting',
        "data parallelism applies the loss to each worker's batch, because its"
        ' rows refer to each other; joins_batches = True in your task joins them',
      )

  def _can_join(self, model: PlacedModel) -> bool:
    if hasattr(self._whole, 'joins_batches'):
      return bool(self._whole.joins_batches)
    if self._has_row_state or all(
      x.reader.pipeline or getattr(x.open(0), 'stacks_rows', False)
      for x in self._workers
    ):
      return True
    try:
      batch = jax.tree.map(lambda *x: np.concatenate(x), *self._firsts)
      return not row_order.matters(model, batch, self._run.inner.accumulate)
    except UserError:
      raise
    except Exception as error:  # The task's code may raise anything.
      reporting.warn(
        "data parallelism joins its workers' batches, but could not check that"
        f' your loss allows it ({extensions.describe_error(error)}). Set your'
        " task's joins_batches to False if its rows refer to each other, and"
        ' otherwise to True'
      )
      return True

  def given_shapes(self, joined: PyTree) -> PyTree:
    """Returns the shapes of the batches that suit the loss of the caller's task."""
    if self._is_made_whole or not self._has_worker_losses:
      return joined
    return jax.tree.map(
      lambda x: jax.ShapeDtypeStruct((self.rows[0], *x.shape[1:]), x.dtype),
      joined,
    )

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
      workers = list(zip(self._by_worker, self.rows, strict=True))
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
        *(x.batches(split, lease) for x in self._tasks)
      )
      return (x for turn in turns for x in turn if x is not None)
    # A branch reads the shards of its parent's islands in turn.
    is_branch = lease.lanes > 1 and Reader(cast(Task, self)).is_declared
    if is_branch or self._reads_whole:
      return self._whole.batches(split, lease)
    pairs = list(zip(self._workers, self._shares, strict=True))
    sources = [x.open(share.position(lease.begin)) for x, share in pairs]
    if lease.end >= 0:
      count = (lease.end - lease.begin) // self._total
      return itertools.islice(_Joined(sources), max(0, count))
    if all(hasattr(x, 'position') for x in sources):
      return _SeekableJoined(sources, self._shares, lease.begin)
    return _Joined(sources)


def _counts_rows(array: np.ndarray, rows: Sequence[int]) -> bool:
  numbers = np.concatenate([np.arange(x) for x in rows])
  return array.dtype.kind in 'iu' and np.array_equal(array, numbers)


def _check(pooled: Pooled, whole: Task) -> None:
  """Raises ValueError unless the joined batches are like those of `whole`."""
  start = Position(m.SampleRange(0, 1, 0, -1))
  both = (Reader(x).open(start) for x in (cast(Task, pooled), whole))
  has_positions = []
  for joined, wanted in itertools.islice(zip(*both, strict=False), 2):
    ours, theirs = named.named(joined), named.named(wanted)
    if ours.keys() != theirs.keys():
      raise ValueError('they have other arrays than the whole batch')
    has_positions.append(False)
    for x, like in ((x, np.asarray(theirs[k])) for k, x in ours.items()):
      if x.shape != like.shape:
        raise ValueError(f'one has the shape {x.shape} instead of {like.shape}')
      if _counts_rows(x, pooled.rows) and _counts_rows(like, [len(x)]):
        has_positions[-1] = True
  # The numbers of samples would have moved on.
  if all(has_positions) and getattr(whole, 'joins_batches', True):
    raise ValueError('an array holds the positions of the rows in their batch')


def pool(
  run: RunConfig,
  whole: Task,
  plain: Task,
  islands: Sequence[tuple[RunConfig, Task]],
) -> Task:
  """Returns the job's task, which is `whole` if that already has the right rows.

  Args:
    run: The job's configuration.
    whole: The task with the batch of all workers.
    plain: The task of an island that has no settings of its own.
    islands: The configuration and the task of each island.

  Raises:
    ValueError: The islands' batches cannot be joined.
  """
  pooled = Pooled(run, whole, plain, [x for _, x in islands])
  if min(pooled.rows) == run.island_batch:  # Each task yields the whole batch.
    return whole
  _check(pooled, whole)
  return cast(Task, pooled)


def refuse_or_warn(error: Exception, *, has_sites: bool) -> None:
  """Reports that the workers' batches could not be read or joined."""
  cause = extensions.describe_error(error)
  if has_sites:
    if isinstance(error, UserError):
      raise error
    got = f'islands whose batches cannot be joined into one: {cause}'
    expected = 'the same arrays on all workers of a data-parallel job'
    raise UserError([Problem('launch.unequal', got, expected, '')]) from error
  reporting.warn(
    'data parallelism reads whole batches with lease.lanes=1, because its'
    f" workers' batches cannot be joined ({cause}). Your task must then yield"
    ' the data of all islands'
  )
