"""Identifies the data that a built-in pipeline reads, for the syncer to divide."""

from collections.abc import Iterable, Iterator

from diloco_jax.config import overrides
from diloco_jax.config.schema import RunConfig
from diloco_jax.data.samples import Lease
from diloco_jax.launch.corpus import data_check
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.settings import SITES
from diloco_jax.pytrees import PyTree
from diloco_jax.tasks.base import Task
from diloco_jax.tasks.image_classification import ImageClassificationTask
from diloco_jax.tasks.text import TextTask


def reader(task: Task) -> TextTask | ImageClassificationTask | None:
  """Returns the built-in task that reads the samples of `task`, if any."""
  batches = getattr(getattr(task, 'before_regrouping', task), 'batches', None)
  built_in = TextTask.batches, ImageClassificationTask.batches
  if getattr(batches, '__func__', None) not in built_in:
    return None
  found: TextTask | ImageClassificationTask | None = getattr(
    batches, '__self__', None
  )
  return found


def describe(run: RunConfig, task: Task) -> m.DataSet | None:
  """Returns an island's data set, or None if it reads the run's data shards."""
  if run.sync.revision < SITES or (found := reader(task)) is None:
    return None
  rows = sum(found.training_rows().values())
  return m.DataSet(found.fingerprint()[:16], rows, data_check.is_explicit(run))


def batches(
  task: Task, samples: m.SampleRange, shuffle: int | None
) -> Iterator[PyTree]:
  """Returns the training batches that a `messages.Start` names."""
  found, lease = reader(task), Lease(*samples)
  if shuffle is None or found is None:
    return iter(task.batches('train', lease))
  ordered = found.with_shuffle(shuffle)
  regroup = getattr(task, 'regroup', None)
  made: Iterable[PyTree] = (
    regroup(ordered, lease) if regroup else ordered.batches('train', lease)
  )
  return iter(made)


def probe(run: RunConfig, task: Task, sharing: int = 1) -> Iterator[PyTree]:
  """Returns batches like an island's, if `sharing` islands have its data."""
  if run.sync.revision < SITES or reader(task) is None:
    return batches(task, m.SampleRange(0, run.lanes, 0, -1), None)
  return batches(task, m.SampleRange(0, sharing, 0, -1), 0)


def has_sites(run: RunConfig) -> bool:
  """Returns whether this island or one of `launch.unequal` names its own data."""
  islands = (overrides.of_island(run, k) for k in range(run.island_count))
  return run.sync.revision >= SITES and any(
    map(data_check.is_explicit, islands)
  )


def site_key(run: RunConfig, data: m.DataSet | None, index: int) -> str:
  """Returns a key that islands share if their held-out losses are comparable."""
  if data is not None:
    return data.key
  return f'island{index}' if data_check.is_explicit(run) else 'run'
