"""Combines an island's reader with the run's rules for sharing data."""

import contextlib
import functools
import pathlib
import shlex

from diloco_jax.config import overrides
from diloco_jax.config import serialization
from diloco_jax.config.parent import Parent
from diloco_jax.config.schema import RunConfig
from diloco_jax.data import feed
from diloco_jax.data import provenance
from diloco_jax.data.samples import Lease
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.settings import FREE
from diloco_jax.protocol.settings import REBASE
from diloco_jax.pytrees import PyTree
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.corpus import data_check
from diloco_jax.runs.corpus.positions import Position
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.tasks.base import Task


class IslandData:
  """What an island tells the syncer about its data, and how it evaluates it.

  Attributes:
    reader: The reader of its task.
    is_divided: Whether the syncer divides the data among the islands that have
      it. Otherwise the island reads one of the run's data shards.
    is_own: Whether the data differs from the run's.
  """

  def __init__(
    self,
    run: RunConfig,
    task: Task,
    *,
    is_invited: bool = False,
    has_own_data: bool | None = None,
  ):
    """Reads nothing yet.

    Args:
      run: The island's configuration.
      task: Its task.
      is_invited: Whether it has joined with an invitation.
      has_own_data: Whether its data differs from the run's, if that is known.
    """
    self._run = run
    self._is_invited = is_invited
    self.reader = Reader(task)
    self.is_divided = run.migrated.divides_data and self.reader.is_declared
    self.is_own = run.names_own_data if has_own_data is None else has_own_data

  @property
  def data(self) -> m.DataSet | None:
    """Its data set, if that is divided."""
    found = self.reader.description if self.is_divided else None
    if found is None:
      return None
    # Another island's task may declare other data with the same settings.
    is_own = self._run.names_own_data or self.reader.pipeline is None
    return m.DataSet(found.key, found.rows, is_own)

  @property
  def sources(self) -> m.Sources | None:
    origin = self.reader.origin if self.is_divided else None
    return origin.sources if origin else None

  @property
  def source_keys(self) -> tuple[str, ...]:
    """Identifies its data to the syncer, whose guard compares equal data."""
    if not self.is_divided:
      return (self._common_key or m.UNKNOWN_SOURCE,) if self.borrows else ()
    return self.reader.origin.keys if self.reader.origin else ()

  @functools.cached_property
  def _common_key(self) -> str:
    run = self._run
    is_shared = run.launch.runtime in ('virtual', 'one_program') and not (
      self.is_own or overrides.has_sites(run)
    )
    return self.reader.common_key(run.places, run.lanes, is_shared=is_shared)

  def state_leases(self, step: int | None) -> tuple[list[Lease], int]:
    """Returns the shards of the model's statistics, and the batches read from each."""
    run = self._run
    step = run.steps if step is None else step
    count = run.places if run.follows_trace else run.island_count
    if count == 1 or self.is_own or overrides.has_sites(run):
      return [Lease(0, 1, 0, -1)], step
    if self.is_divided or self._common_key:
      return [Lease(0, 1, 0, -1)], run.island_count * step
    leases = [Lease(k, run.lanes, 0, -1) for k in range(count)]
    return leases, run.island_count * step // count

  @functools.cached_property
  def borrows(self) -> bool:
    """Whether it can read the shards of other islands."""
    if self.is_divided:
      return True
    sync = self._run.sync
    is_pooled = (sync.mode, sync.adopt) == (FREE, REBASE)
    if self.is_own and is_pooled:
      return False
    samples = m.SampleRange(0, self._run.lanes, 0, -1)
    return feed.can_turn(self.reader.open(Position(samples)), samples.lanes)

  @functools.cached_property
  def _islands(self) -> list[RunConfig]:
    run = self._run
    return [overrides.of_island(run, k) for k in range(run.island_count)]

  @property
  def is_site(self) -> bool:
    """Whether it reports the held-out loss of its own data."""
    run = self._run
    if run.metrics.eval_on == 'evaluator':
      return False
    return self._is_invited or any(x.names_own_data for x in self._islands)

  @property
  def is_unused(self) -> bool:
    """Whether this is demonstration data, while every island names its own."""
    return self.reader.is_demo and all(
      x.names_own_data and x.data_source for x in self._islands
    )

  def site_key(self, index: int) -> str:
    """Returns a key that islands share if their held-out losses are comparable."""
    if self.data is not None:
      return self.data.key
    return f'island{index}' if self._run.names_own_data else 'run'

  def first_batch(self, sharing: int = 1) -> PyTree:
    """Returns a batch like the island's, if `sharing` islands have its data."""
    if self.is_divided:
      return self.reader.first_batch(sharing, shuffle=0)
    return self.reader.first_batch(self._run.lanes)


def check_not_forgotten(
  run: RunConfig, task: Task, workdir: pathlib.Path
) -> None:
  """Raises UserError if demonstration data would replace a run's or its parent's."""
  if not Reader(task).is_demo or IslandData(run, task).is_unused:
    return
  if not RunDir(workdir).config.exists():
    if not run.branch_from:
      return
    workdir = Parent.of(run.branch_from).folder()
  with contextlib.suppress(UserError, OSError):  # Another check reports that.
    run = serialization.load(workdir)
  recorded = provenance.fingerprint(RunDir(workdir).provenance)
  source = run.data_source
  if (
    recorded
    and not recorded.explicit
    and recorded.source != data_check.DEFAULT_CORPUS
  ):
    source = source or recorded.source
  if source:
    name = 'data.mixture' if getattr(run.data, 'mixture', '') else 'data.path'
    got = f'nothing, so demonstration data would replace that of {workdir}'
    fix = f'pass --config.{name}={shlex.quote(source)}'
    raise UserError([Problem(name, got, '', fix)])


def refuse_demo(
  workdir: pathlib.Path, task: Task, purpose: str, fix: str
) -> None:
  """Raises UserError if demonstration data would stand in for that of sites."""
  if Reader(task).is_demo and data_check.trained_only_at_sites(workdir):
    got = f'a run whose sites have all the data, so there is none {purpose}'
    raise UserError([Problem(str(workdir), got, '', fix)])
