"""Warns of the mistakes that an island's first training batches show.

It sees only batches that training reads anyway, because a further read would change
the results of a task that draws them from a generator of its own.
"""

import contextlib
import hashlib

import jax
import numpy as np

from diloco_jax import extensions
from diloco_jax.config import overrides
from diloco_jax.config import reporting
from diloco_jax.config.schema import RunConfig
from diloco_jax.data.feed import Feed
from diloco_jax.errors import UserError
from diloco_jax.protocol import messages as m
from diloco_jax.pytrees import PyTree
from diloco_jax.runs.assembly import task_factory
from diloco_jax.runs.corpus.positions import Position
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.tasks.base import Task

_COMPARED = 2  # The number of batches, and of data shards.
# Of the latest beginning of those data shards, for islands that share a process.
_digests: dict[int, bytes] = {}


def _compare(shard: int, digest: bytes) -> None:
  _digests[shard] = digest
  if _digests.get(1 - shard) == digest:
    _digests.clear()
    reporting.warn(
      'islands 0 and 1 begin with equal batches, so they repeat each other.'
      ' Let your task read data shard lease.lane of lease.lanes, as'
      ' samples.Batches does'
    )


class _Watcher:
  """Checks the first batches of one data shard."""

  def __init__(self, run: RunConfig, shard: int) -> None:
    self._run, self._shard = run, shard
    self._digest = hashlib.sha256(f'{run.seed} {run.lanes}'.encode())
    self._count = 0

  def see(self, batch: PyTree) -> bool:
    """Returns whether it needs a further batch."""
    run = self._run
    has_own_size = self._shard == 0 or bool(run.launch.unequal)
    if not self._count and has_own_size and extensions.is_path(run.task):
      try:
        task_factory.check_batch(run, batch)
      except UserError as error:  # These runtimes have always accepted it.
        reporting.warn(str(error))
    if self._shard >= _COMPARED or run.places == 1 or overrides.has_sites(run):
      return False
    self._count += 1
    with contextlib.suppress(Exception):  # NumPy cannot read every leaf.
      arrays = [np.atleast_1d(x) for x in jax.tree.leaves(batch)]
      # Equal rows are placeholders, as for a loss that draws its own data.
      if any(np.any(x != x[:1]) for x in arrays):
        self._digest.update(b''.join(x.tobytes() for x in arrays))
        if self._count < _COMPARED:
          return True
        _compare(self._shard, self._digest.digest())
    return False


def watch(feed: Feed, run: RunConfig, task: Task, shard: int) -> Feed:
  """Has the first batches of an island's feed checked, and returns it."""
  if Reader(task).pipeline is None:
    feed.watcher = _Watcher(run, shard).see
  return feed


def check_spare(run: RunConfig, task: Task) -> None:
  """Reads and compares the batches of a task whose islands have other processes."""
  for shard in range(min(_COMPARED, run.places)):
    # This machine may lack the data of an island.
    with contextlib.suppress(Exception):
      start = Position(m.SampleRange(shard, run.lanes, 0, -1))
      feed = watch(Feed(Reader(task).open(start)), run, task, shard)
      while feed.watcher:
        next(feed)
