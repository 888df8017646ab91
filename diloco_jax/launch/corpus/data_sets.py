"""Determines which data an island has, from what its task declares."""

from collections.abc import Iterable, Iterator
import hashlib
import numbers
import pathlib
import re
from typing import NamedTuple

from diloco_jax.config import overrides
from diloco_jax.config.schema import RunConfig
from diloco_jax.data import feed
from diloco_jax.data import options
from diloco_jax.data.samples import Description
from diloco_jax.data.samples import Lease
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.launch.corpus import data_check
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.settings import FREE
from diloco_jax.protocol.settings import POOLING
from diloco_jax.protocol.settings import REBASE
from diloco_jax.protocol.settings import SITES
from diloco_jax.pytrees import PyTree
from diloco_jax.tasks.base import Task
from diloco_jax.tasks.image_classification import ImageClassificationTask
from diloco_jax.tasks.text import TextTask


class IslandData(NamedTuple):
  """What a run knows of one island's data."""

  data: m.DataSet | None  # None: it reads the run's data shards.
  sources: m.Sources | None
  borrows: bool  # It can read the shards of other islands.
  is_site: bool  # It reports the held-out loss of its own data.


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


def declarer(task: Task) -> Task | TextTask | None:
  """Returns the task whose `describe_data` applies to these batches, if any.

  An inherited declaration says nothing about batches that a subclass replaces.
  """
  task = getattr(task, 'before_regrouping', task)
  member = getattr(task, 'describe_data', None)
  built_in = TextTask.describe_data, ImageClassificationTask.describe_data
  if callable(member) and getattr(member, '__func__', None) not in built_in:
    return task
  return reader(task)


def declared(task: Task) -> Description | None:
  """Returns what a task declares. Raises UserError if that is malformed."""
  member = getattr(declarer(task), 'describe_data', None)
  if member is None:
    return None
  match found := member():
    case (str(key), numbers.Integral() as rows) if int(rows) > 0:
      if not re.fullmatch('[0-9a-f]{32,}', key):
        key = hashlib.sha256(repr((key, int(rows))).encode()).hexdigest()
      return Description(key[:16], int(rows))
  expected = 'a string and a positive number of rows'
  raise UserError(
    [Problem('task.describe_data', repr(found)[:100], expected, '')]
  )


def is_divided(run: RunConfig, task: Task) -> bool:
  """Returns whether the syncer divides this data among the islands that have it."""
  return run.sync.revision >= SITES and declarer(task) is not None


def describe(run: RunConfig, task: Task) -> m.DataSet | None:
  """Returns an island's data set, or None if it reads the run's data shards."""
  found = declared(task) if is_divided(run, task) else None
  if found is None:
    return None
  # Another island's task may declare other data with the same settings.
  is_own = data_check.is_explicit(run) or reader(task) is None
  return m.DataSet(found.key, found.rows, is_own)


def can_switch(run: RunConfig, task: Task) -> bool:
  """Returns whether a task can continue at any sample of any data shard."""
  return is_divided(run, task) or feed.can_turn(probe(run, task), run.lanes)


def is_site(run: RunConfig, is_invited: bool = False) -> bool:
  if run.sync.revision < SITES or run.metrics.eval_on == 'evaluator':
    return False
  return is_invited or has_sites(run)


def of_island(
  run: RunConfig,
  task: Task,
  *,
  is_invited: bool = False,
  has_own_data: bool | None = None,
) -> IslandData:
  """Returns the record of an island.

  Args:
    run: The island's configuration.
    task: Its task.
    is_invited: Whether it has joined with an invitation.
    has_own_data: Whether its data differs from the run's, if that is known.
  """
  evaluates = is_site(run, is_invited)
  data = describe(run, task)
  if data is None:
    if has_own_data is None:
      has_own_data = data_check.is_explicit(run)
    pools = run.sync.revision >= POOLING and (
      run.sync.mode,
      run.sync.adopt,
    ) == (FREE, REBASE)
    borrows = not (has_own_data and pools) and can_switch(run, task)
    return IslandData(None, None, borrows, evaluates)
  sources = m.Sources(data.key, (1.0,))
  text = declarer(task)
  if isinstance(text, TextTask) and text.fingerprint().startswith(data.key):
    weights = tuple(x.weight for x in options.sources(text.data))
    sources = m.Sources(text.training_key()[:16], weights)
  return IslandData(data, sources, True, evaluates)


def batches(
  task: Task,
  samples: m.SampleRange,
  shuffle: int | None,
  mixtures: tuple[m.Mixture, ...] = (),
) -> Iterator[PyTree]:
  """Returns the training batches that a `messages.Start` names."""
  lease = Lease(*samples)
  ordered = declarer(task)
  if shuffle is None or ordered is None:
    return iter(task.batches('train', lease))
  if isinstance(ordered, TextTask) and mixtures:
    ordered = ordered.with_shuffle(shuffle, mixtures)
  elif isinstance(ordered, TextTask | ImageClassificationTask):
    ordered = ordered.with_shuffle(shuffle)
  regroup = getattr(task, 'regroup', None)

  def read(lane: int, begin: int) -> Iterator[PyTree]:
    part = lease._replace(lane=lane, begin=begin)
    made: Iterable[PyTree] = (
      regroup(ordered, part) if regroup else ordered.batches('train', part)
    )
    return iter(made)

  first = read(lease.lane, lease.begin)
  if feed.can_turn(first, lease.lanes):
    return first
  return feed.Reopened(first, read, lease.lane)


def probe(run: RunConfig, task: Task, sharing: int = 1) -> Iterator[PyTree]:
  """Returns batches like an island's, if `sharing` islands have its data."""
  if not is_divided(run, task):
    return batches(task, m.SampleRange(0, run.lanes, 0, -1), None)
  return batches(task, m.SampleRange(0, sharing, 0, -1), 0)


def reads_demo(task: Task) -> bool:
  """Returns whether a built-in pipeline falls back on its demonstration data."""
  found = declarer(task)
  if not isinstance(found, TextTask | ImageClassificationTask):
    return False
  return not (found.data.path or getattr(found.data, 'mixture', ''))


def has_only_sites(run: RunConfig, task: Task | None = None) -> bool:
  """Returns whether an evaluator would read data that no island trains on."""
  is_demo = data_check.names_no_data(run) if task is None else reads_demo(task)
  islands = (overrides.of_island(run, k) for k in range(run.island_count))
  return (
    is_demo
    and has_sites(run)
    and all(x.data.path or getattr(x.data, 'mixture', '') for x in islands)
  )


def refuse_demo(
  workdir: pathlib.Path, task: Task, purpose: str, fix: str
) -> None:
  """Raises UserError if demonstration data would stand in for that of sites."""
  if reads_demo(task) and data_check.trained_only_at_sites(workdir):
    got = f'a run whose sites have all the data, so there is none {purpose}'
    raise UserError([Problem(str(workdir), got, '', fix)])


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
