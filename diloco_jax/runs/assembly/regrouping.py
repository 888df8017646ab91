"""Gives an island its batch size when the task is an object.

Such a task chooses its own batch size, which counts as that of one island. Data
parallelism multiplies it by `islands`, and an island's own `data.batch`
replaces it. The task's samples are regrouped, in order, along the leading axis.
"""

from collections.abc import Iterator
from typing import Protocol, cast

import jax
import numpy as np

from diloco_jax.config import unequal
from diloco_jax.config.schema import RunConfig
from diloco_jax.data.samples import Lease
from diloco_jax.protocol import messages as m
from diloco_jax.pytrees import PyTree
from diloco_jax.runs.corpus.island_data import IslandData
from diloco_jax.runs.corpus.positions import Position
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.tasks.base import Task
from diloco_jax.training import validation


class Seekable(Protocol):
  """The attributes of `samples.Batches` that lending and workers use."""

  position: int
  lane: int
  lanes: int


class Regrouped(Iterator[PyTree]):
  """Batches of `batch` samples, made from a task's batches of `rows` samples.

  The task is only asked for positions that are multiples of `rows`, so one that
  counts in whole batches neither repeats nor skips a sample after a restart.
  `position`, `lane` and `lanes` exist if the task's iterator has them.
  """

  def __init__(self, task: Task, lease: Lease, rows: int, batch: int):
    self.batch = batch
    self._rows = rows
    self._end = lease.end
    self._position = lease.begin
    self._held: list[PyTree] = []  # From the batch that contains `_position`.
    self._first: PyTree = None
    whole = lease._replace(
      begin=lease.begin - lease.begin % rows,
      end=lease.end if lease.end < 0 else lease.end + -lease.end % rows,
    )
    self._source = Reader(task).open(Position(m.SampleRange(*whole)))

  def __next__(self) -> PyTree:
    if 0 <= self._end < self._position + self.batch:
      raise StopIteration
    start = self._position % self._rows
    stop = start + self.batch
    while len(self._held) * self._rows < stop:
      self._held.append(self._read())
    batch = jax.tree.map(lambda *x: np.concatenate(x)[start:stop], *self._held)
    del self._held[: stop // self._rows]
    self._position += self.batch
    return batch

  def _read(self) -> PyTree:
    batch = next(self._source)
    if self._first is None:
      self._first = batch
    validation.check_alike(batch, self._first, self._position // self.batch)
    return batch

  @property
  def _seekable(self) -> Seekable:
    return cast(Seekable, self._source)

  def _seek(self, position: int) -> None:
    self._seekable.position = position - position % self._rows
    self._position = position
    self._held.clear()

  @property
  def position(self) -> int:
    """The next sample of the data shard."""
    if not hasattr(self._source, 'position'):
      raise AttributeError('position')
    return self._position

  @position.setter
  def position(self, position: int) -> None:
    if position != self._position:
      self._seek(position)

  @property
  def lane(self) -> int:
    return self._seekable.lane

  @lane.setter
  def lane(self, lane: int) -> None:
    if lane != self.lane:
      self._seekable.lane = lane
      self._seek(self._position)

  @property
  def lanes(self) -> int:
    return self._seekable.lanes

  @property
  def source(self) -> object:
    """The source of the task's `samples.Batches`, if it has one."""
    return getattr(self._source, 'source', None)


class _RegroupedTask:
  """A task with another training batch size, and otherwise unchanged."""

  def __init__(self, task: Task, rows: int, batch: int):
    self._task = self.before_regrouping = task
    self._rows = rows
    self._batch = batch

  def __getattr__(self, name: str) -> object:
    return getattr(self._task, name)

  def batches(self, split: str, lease: Lease) -> Iterator[PyTree]:
    if split != 'train':
      return self._task.batches(split, lease)
    return self.regroup(self._task, lease)

  def regroup(self, task: Task, lease: Lease) -> Regrouped:
    return Regrouped(task, lease, self._rows, self._batch)


def _rows(run: RunConfig, task: Task) -> int:
  """Returns the task's batch size, or 0 if its arrays do not agree on one."""
  leaves = jax.tree.leaves(IslandData(run, task).first_batch())
  sizes = {np.shape(x)[0] if np.ndim(x) else 0 for x in leaves}
  return sizes.pop() if len(sizes) == 1 else 0


def fit(run: RunConfig, task: Task) -> Task:
  """Returns the task with the batch size of the island that has `run`."""
  if 'data.batch' not in run.given and run.islands == run.island_count:
    return task
  rows = _rows(run, task)
  each = run.data.batch if 'data.batch' in run.given else rows
  batch = each * (run.islands // run.island_count)
  if run.has_workers:
    batch = unequal.total_batch(run.launch.unequal, run.islands, each)
  if rows in (0, batch):
    return task
  return cast(Task, _RegroupedTask(task, rows, batch))


def warnings(run: RunConfig, task: Task) -> list[str]:
  """Returns a warning for each of an island's settings that `fit` cannot apply."""
  found = []
  for name in ('path', 'mixture'):
    if f'data.{name}' in run.given:
      found.append(
        f'data.{name}={getattr(run.data, name)} has no effect, because a task'
        " object reads its own data; set config.task to 'module:factory' to"
        ' pass it on'
      )
  is_default = run.data.batch == type(run.data)().batch
  if is_default and 'data.batch' not in run.given:
    return found
  rows = _rows(run, task)
  if not rows:
    if 'data.batch' in run.given:
      found.append(
        f"an island's data.batch={run.data.batch} has no effect, because the arrays"
        " in the task's batches do not share a leading dimension; set config.task"
        " to 'module:factory' and read config.data.batch there"
      )
  elif 'data.batch' not in run.given and rows != run.data.batch:
    found.append(
      f'data.batch={run.data.batch} has no effect, because the task yields'
      f' batches of {rows} examples; set both to the same size'
    )
  return found
