"""Names the parts that decide a run's result, besides its settings and its batches."""

from collections.abc import Callable, Iterator, Sequence
import dataclasses
import functools
import json
import sys
from typing import TYPE_CHECKING

import numpy as np
import xxhash

from diloco_jax.chaos import real
from diloco_jax.chaos import trace
from diloco_jax.config import method as method_lib
from diloco_jax.config import overrides
from diloco_jax.config import schema
from diloco_jax.config import user_code
from diloco_jax.config.schema import RunConfig
from diloco_jax.data import entry
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import extensions
from diloco_jax.host.fs import hub
from diloco_jax.pytrees import PyTree
from diloco_jax.runs import assembly
from diloco_jax.runs.corpus import held_out
from diloco_jax.runs.corpus import preparation
from diloco_jax.runs.corpus.island_data import IslandData
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.runs.identity import programs
from diloco_jax.runs.identity import starting_model
from diloco_jax.tasks import built_in
from diloco_jax.tasks.base import Task
from diloco_jax.tasks.parameters_only import ParametersOnly
from diloco_jax.training import traces
from diloco_jax.training import validation

if TYPE_CHECKING:
  from diloco_jax.tasks.built_in import Pipeline

# The names of the parts, as messages give them.
DATA, HELD_OUT_DATA = 'the data', 'the held-out data'
INITIAL_MODEL, FAULTS = 'the initial model', 'the fault plan'
INITIAL_ADAPTER = 'the initial adapter'
START = INITIAL_MODEL, INITIAL_ADAPTER
INIT, LOSS, HELD_OUT_LOSS = "the task's init", 'the loss', 'the held-out loss'
HELD_OUT = HELD_OUT_DATA, HELD_OUT_LOSS
_OPTIONS = "the task's options"
_UNTRACED = DATA, HELD_OUT_DATA, *START, FAULTS, _OPTIONS
_NOT_PROGRAMS = {'task', 'method', user_code.CALLBACK}


def is_traced(part: str) -> bool:
  return part not in _UNTRACED


def is_built_in(task: Task) -> bool:
  plain = getattr(task, 'of_one_island', task)
  return bool(built_in.name_of(plain)) or type(plain) is ParametersOnly


def is_users(work: 'Work') -> bool:
  """Returns whether a call brings any code or data of the user's."""
  run, task = work.run, work.task
  has_demo_data = Reader(task).is_demo and not overrides.has_sites(run)
  return bool(user_code.named(run)) or not (is_built_in(task) and has_demo_data)


def data_version(task: Task) -> str | None:
  version = getattr(task, 'data_version', None)
  return None if version is None else str(version)


def _faults(run: RunConfig) -> str:
  planned: Sequence[object]
  if run.follows_trace:
    planned = trace.load(run.chaos, run.chaos_speedup, run.places)
  else:
    places = sys.maxsize if run.launch.runtime == 'virtual' else 0
    faults = real.load(run.chaos, run.islands, run.seed, places).faults
    planned = sorted(
      x._replace(at=float(x.at), lasts=float(x.lasts)) for x in faults
    )
  return xxhash.xxh3_128_hexdigest(json.dumps(planned, default=int).encode())


def _own_options(run: RunConfig, task: 'Pipeline') -> str:
  """Returns the options of a built-in task that the user's code has changed."""
  found: dict[str, object] = {'seed': task.order_seed}
  flat = schema.to_flat(run) | {'data.batch': run.island_batch}
  for section in 'model', 'data', 'lora':
    options = getattr(task, section, None)
    if dataclasses.is_dataclass(options) and not isinstance(options, type):
      own = schema.flatten(dataclasses.asdict(options), section)
      found |= {k: x for k, x in own.items() if x != flat.get(k)}
  return json.dumps(found, sort_keys=True)


class Work:
  """A run with its task. Each call of a part reads or traces it anew.

  The optimizers and rules are built for `scheduled`, which is `run` by default.
  """

  def __init__(
    self, run: RunConfig, task: Task, scheduled: RunConfig | None = None
  ) -> None:
    self.run, self.task, self._scheduled = run, task, scheduled or run
    self._islands: dict[object, Task] = {}
    self._held_out_batch: PyTree = None

  @functools.cached_property
  def remade(self) -> 'Work':
    """The same with another call of the task's factory, if it has one."""
    if not extensions.is_path(self.run.task):
      return self
    return Work(self.run, assembly.make_task(self.run), self._scheduled)

  @functools.cached_property
  def _pooled(self) -> Task:
    return assembly.with_workers(self.run, self.task)

  def task_of(self, island: int) -> Task:
    """Returns the task of an island, or with -1 that of the run's own settings."""
    own = self.run if island < 0 else overrides.of_island(self.run, island)
    if (own.data, own.given) not in self._islands:
      self._islands[own.data, own.given] = assembly.own_task(own, self._pooled)
    return self._islands[own.data, own.given]

  @functools.cached_property
  def _with_data(self) -> list[Task]:
    """The run's task, unless nothing reads its data, and those of its sites."""
    run = self.run
    plain = assembly.of_one_island(run, self.task)
    islands = overrides.as_islands(run)
    own = (overrides.of_island(islands, k) for k in range(islands.places))
    sites = {x.data: x for x in own if x.names_own_data}
    if not (extensions.is_path(run.task) or is_built_in(plain)):
      sites = {}  # A task object reads its own data.
    is_unused = sites and IslandData(islands, plain).is_unused
    return [plain] * (not is_unused) + [
      *map(assembly.make_task, sites.values())
    ]

  def _built_in_data(self) -> str:
    pipelines = [x for task in self._with_data if (x := Reader(task).pipeline)]
    for text in filter(None, (Reader(x).text for x in self._with_data)):
      with preparation.progress_bar() as show:
        text.prepare(show)
    return ' '.join(x.fingerprint() for x in pipelines)

  def _held_out_batches(self) -> Iterator[tuple[Task, PyTree]]:
    for task in (x for x in self._with_data if not Reader(x).text):
      for split in filter(None, ['test', held_out.tuning_split(task)]):
        batches = entry.held_out(task, split)
        count = 0
        for count, batch in enumerate(batches, 1):
          if count > held_out.COUNTED_BATCHES_MAX:
            got = f'more than {count - 1:,} held-out batches'
            fix = (
              'return larger batches, or a random part with itertools.islice'
            )
            raise UserError(
              [Problem(f'task.batches({split!r}, None)', got, '', fix)]
            )
          yield task, batch
        if count and next(entry.held_out(task, split), None) is None:
          problem = Problem(
            f'task.batches({split!r}, None)',
            'no held-out data from a second call',
            'the same batches from every call',
            'return a list or a new iterator, because an iterator can be read only once',
          )
          raise UserError([problem])

  def held_out_data(self) -> str:
    """Returns the digest of the held-out data, or raises UserError if it is bad."""
    digest = xxhash.xxh3_64()
    for task, batch in self._held_out_batches():
      entry.add(digest, (batch, np.int64(validation.batch_tokens(task, batch))))
      if self._held_out_batch is None:
        self._held_out_batch = batch
    return digest.hexdigest()

  def _held_out_loss(self) -> str:
    task, batch = self._with_data[0], self._held_out_batch
    if batch is None:
      batch = next(entry.held_out(task), None)
    if batch is None:
      return 'none'
    tokens = validation.batch_tokens(task, batch)
    return f'{tokens} {programs.loss(task, batch, train=False)}'

  def loss(self, island: int) -> str:
    """Returns the digest of an island's training loss, for which it reads a batch."""
    task = self.task_of(island)
    return programs.loss(task, Reader(task).first_batch(self.run.lanes))

  def parts(self) -> dict[str, Callable[[], str]]:
    """Returns the function that digests each part, except for `LOSS`."""
    run, task = self.run, self.task
    parts: dict[str, Callable[[], str]] = {}
    if start := run.branch_from or run.init_from:
      parts[INITIAL_MODEL] = functools.partial(starting_model.digest, start)
    adapter = '' if run.branch_from else run.lora.adapter
    if adapter and not hub.is_hub(adapter):
      parts[INITIAL_ADAPTER] = functools.partial(starting_model.digest, adapter)
    if run.chaos:
      parts[FAULTS] = functools.partial(_faults, run)
    reader = Reader(task)
    if reader.pipeline:
      parts[DATA] = self._built_in_data
      parts[_OPTIONS] = functools.partial(_own_options, run, reader.pipeline)
    if not reader.text and not isinstance(task, ParametersOnly):
      parts[HELD_OUT_DATA] = self.held_out_data
    if not is_built_in(task):
      parts[INIT] = lambda: traces.digest(task.init, programs.abstract_key())
      parts[HELD_OUT_LOSS] = self._held_out_loss
    flat = schema.to_flat(run)
    for name in extensions.PARAMETERS.keys() - _NOT_PROGRAMS:
      is_tasks = name == programs.OPTIMIZER and hasattr(task, 'inner_optimizer')
      if (
        is_tasks
        or extensions.is_path(flat[name])
        or method_lib.is_part(flat[name])
      ):
        parts[name] = functools.partial(
          programs.of_setting, self._scheduled, task, name
        )
    return dict(sorted(parts.items()))
