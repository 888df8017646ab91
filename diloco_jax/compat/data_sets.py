"""The predicates about data of version 0.5.0, which `Reader` has replaced."""

from collections.abc import Iterator
from typing import NamedTuple

from diloco_jax.config import overrides
from diloco_jax.config import tasks
from diloco_jax.config.schema import RunConfig
from diloco_jax.data.samples import Description
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.settings import SITES
from diloco_jax.pytrees import PyTree
from diloco_jax.runs import assembly
from diloco_jax.runs.corpus import island_data
from diloco_jax.runs.corpus.positions import Position
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.tasks.base import Task
from diloco_jax.tasks.image_classification import ImageClassificationTask
from diloco_jax.tasks.parameters_only import ParametersOnly
from diloco_jax.tasks.text import TextTask


class IslandData(NamedTuple):
  """What a run knows of one island's data."""

  data: m.DataSet | None  # None: it reads the run's data shards.
  sources: m.Sources | None
  borrows: bool  # It can read the shards of other islands.
  is_site: bool  # It reports the held-out loss of its own data.


def reader(task: Task) -> TextTask | ImageClassificationTask | None:
  return Reader(task).pipeline


def declarer(task: Task) -> Task | TextTask | None:
  return Reader(task).declarer


def declared(task: Task) -> Description | None:
  return Reader(task).description


def reads_demo(task: Task) -> bool:
  return Reader(task).is_demo


def is_divided(run: RunConfig, task: Task) -> bool:
  return island_data.IslandData(run, task).is_divided


def describe(run: RunConfig, task: Task) -> m.DataSet | None:
  return island_data.IslandData(run, task).data


def can_switch(run: RunConfig, task: Task) -> bool:
  return island_data.IslandData(run, task, has_own_data=False).borrows


def has_sites(run: RunConfig) -> bool:
  islands = (overrides.of_island(run, k) for k in range(run.island_count))
  return run.sync.revision >= SITES and any(x.names_own_data for x in islands)


def is_site(run: RunConfig, is_invited: bool = False) -> bool:
  task = ParametersOnly({})
  return island_data.IslandData(run, task, is_invited=is_invited).is_site


def has_only_sites(run: RunConfig, task: Task | None = None) -> bool:
  if task is None and not _names_no_data(run):
    return False
  return island_data.IslandData(run, task or assembly.make_task(run)).is_unused


def site_key(run: RunConfig, data: m.DataSet | None, index: int) -> str:
  undeclared = island_data.IslandData(run, ParametersOnly({}))
  return data.key if data else undeclared.site_key(index)


def of_island(
  run: RunConfig,
  task: Task,
  *,
  is_invited: bool = False,
  has_own_data: bool | None = None,
) -> IslandData:
  found = island_data.IslandData(
    run, task, is_invited=is_invited, has_own_data=has_own_data
  )
  return IslandData(found.data, found.sources, found.borrows, found.is_site)


def batches(
  task: Task,
  samples: m.SampleRange,
  shuffle: int | None,
  mixtures: tuple[m.Mixture, ...] = (),
) -> Iterator[PyTree]:
  return Reader(task).open(Position(samples, shuffle, mixtures))


def probe(run: RunConfig, task: Task, sharing: int = 1) -> Iterator[PyTree]:
  if not is_divided(run, task):
    return batches(task, m.SampleRange(0, run.lanes, 0, -1), None)
  return batches(task, m.SampleRange(0, sharing, 0, -1), 0)


def _names_no_data(run: RunConfig) -> bool:
  return run.task in assembly.TASKS and not run.data_source


def _names_no_text(run: RunConfig) -> bool:
  return run.task != tasks.IMAGE_CLASSIFICATION and _names_no_data(run)


refuse_demo = island_data.refuse_demo

NAMES: dict[str, dict[str, object]] = {
  'launch.assembly': {'borrows': can_switch, 'has_only_sites': has_only_sites},
  'launch.corpus.data_check': {
    'is_explicit': lambda run: run.names_own_data,
    'names_no_data': _names_no_data,
    'names_no_text': _names_no_text,
  },
  'launch.corpus.preparation': {'text_task': lambda task: Reader(task).text},
}
