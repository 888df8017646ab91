"""Refuses islands that begin with equal batches, and so repeat each other."""

import collections
from collections.abc import Sequence

from diloco_jax.config import overrides
from diloco_jax.config import reporting
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.runs import assembly
from diloco_jax.runs.assembly import workers
from diloco_jax.runs.assembly.workers import COUNT
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.tasks.base import Task


class EqualBatchesError(UserError):
  """Two islands would train on the same batches."""


def is_compared(task: Task) -> bool:
  is_own = Reader(task).pipeline is None
  return is_own and not getattr(task, 'repeats_batches', False)


class Comparison:
  """Compares the beginnings of the data shards of one run."""

  def __init__(self) -> None:
    self._first: dict[tuple[int, ...], tuple[int, object]] = {}

  def add(self, island: int, shard: object, digests: Sequence[int]) -> None:
    """Raises EqualBatchesError if another shard has begun with these batches."""
    if len(digests) < COUNT or len(set(digests)) == 1:
      return  # One constant batch is a placeholder, or all the data.
    other, its_shard = self._first.setdefault(tuple(digests), (island, shard))
    if its_shard != shard:
      problem = Problem(
        'task.batches',
        f'{COUNT} equal batches at the start of islands {min(other, island)} and'
        f' {max(other, island)}, which would repeat each other',
        'other rows for each data shard',
        'read shard lease.lane of lease.lanes, as samples.Batches does, or set'
        ' repeats_batches = True in your task',
      )
      raise EqualBatchesError([problem])


def _check(own: Sequence[workers.Worker]) -> None:
  firsts = [next(x.digests(), None) for x in own]
  counts, comparison = collections.Counter(firsts), Comparison()
  for island, (worker, first) in enumerate(zip(own, firsts, strict=True)):
    if counts[first] > 1:
      comparison.add(island, island, list(worker.digests()))


def check(run: RunConfig, task: Task, *, only_warns: bool = False) -> None:
  """Reads and compares the first batches of all islands or data-parallel workers.

  Runs whose islands begin in one process instead compare what they read anyway,
  because a further read changes the draws of a task's own random generator.
  """
  islands = overrides.as_islands(run)
  if islands.island_count == 1 or not is_compared(task):
    return
  if not run.migrated.repeats_workers:
    return  # Equal workers share one stream.
  plain = assembly.of_one_island(run, task)
  tasks = [x for _, x in assembly.island_tasks(islands, plain)]
  try:
    _check(workers.of(tasks, run.islands if run.has_workers else run.lanes))
  except EqualBatchesError as error:
    if not only_warns:
      raise
    reporting.warn(str(error))
