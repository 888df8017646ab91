"""Names the parts that decide a run's result, besides its settings and its batches."""

from collections.abc import Callable, Iterator, Sequence
import contextlib
import functools
import hashlib
import itertools
import json
import pathlib
import sys

import jax
import jax.numpy as jnp
import numpy as np
import xxhash

from diloco_jax import algorithm
from diloco_jax import extensions
from diloco_jax.algorithm import compress
from diloco_jax.algorithm import contributions
from diloco_jax.algorithm.island_rules import Merged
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
from diloco_jax.pytrees import PyTree
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.runs.corpus import held_out
from diloco_jax.runs.corpus import preparation
from diloco_jax.runs.corpus.island_data import IslandData
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.runs.identity import traces
from diloco_jax.runs.method import methods
from diloco_jax.tasks.base import Task
from diloco_jax.tasks.parameters_only import ParametersOnly
from diloco_jax.training import frozen
from diloco_jax.training import sharding
from diloco_jax.training import validation
from diloco_jax.training.sharding import MeshOptions

# The names of the parts, as messages give them.
DATA, HELD_OUT_DATA = 'the data', 'the held-out data'
INITIAL_MODEL, FAULTS = 'the initial model', 'the fault plan'
INIT, LOSS, HELD_OUT_LOSS = "the task's init", 'the loss', 'the held-out loss'
_OPTIMIZER = 'inner.optimizer'
_FILES = DATA, HELD_OUT_DATA, INITIAL_MODEL, FAULTS


def is_traced(part: str) -> bool:
  return part not in _FILES


def is_built_in(task: Task) -> bool:
  plain = getattr(task, 'of_one_island', task)
  return type(plain) in (*assembly.TASKS.values(), ParametersOnly)


def data_version(task: Task) -> str | None:
  version = getattr(task, 'data_version', None)
  return None if version is None else str(version)


def loss_digest(task: Task, batch: PyTree, *, train: bool = True) -> str:
  """Returns the digest of a task's loss and metrics, in training with its gradient."""
  key = jax.random.key(0)

  def traced(
    params: PyTree, state: PyTree, batch: PyTree, key: jax.Array
  ) -> PyTree:
    if not train:
      return task.loss(params, state, batch, key, False)
    trainable, fixed = frozen.split(task, params)

    def loss(own: PyTree) -> tuple[jax.Array, PyTree]:
      return task.loss(frozen.join(own, fixed), state, batch, key, True)

    weigh = getattr(task, 'microbatch_weight', lambda *_: None)
    return jax.value_and_grad(loss, has_aux=True)(trainable), weigh(batch, key)

  shapes = validation.init_shapes(task, key)
  with contextlib.ExitStack() as stack:
    if getattr(task, 'places_itself', False):
      mesh = sharding.make_mesh(MeshOptions(), jax.local_devices()[:1])
      stack.enter_context(jax.sharding.use_abstract_mesh(mesh.abstract_mesh))
    return traces.digest(traced, *shapes, batch, key)


def _inner_step(run: RunConfig, task: Task) -> str:
  trainer = assembly.trainer_on(run, task, jax.local_devices()[0])
  tx = trainer.scheduled_optimizer()

  def step(
    params: PyTree, gradient: PyTree, index: jax.Array, x: jax.Array
  ) -> PyTree:
    known = {'rate': x[0], 'index': index, 'value': x[1], 'progress': x[2]}
    state = tx.init(params)
    return state, tx.update(gradient, state, params, **known)

  shapes = trainer.param_shapes
  return traces.digest(
    step, shapes, shapes, np.int32(0), np.zeros(3, np.float32)
  )


def _exchange(run: RunConfig, task: Task, setting: str) -> str:
  planned = assembly.layout(run, assembly.param_shapes(task, run.seed))
  run = planned.run

  def apply(x: PyTree, others: Sequence[PyTree], weights: jax.Array) -> PyTree:
    if setting == 'outer.rule':
      tx = methods.outer_optimizer(run, task)
      given = algorithm.Contributions(
        weights[0], jnp.int32(weights[1]), weights[2], weights[3]
      )
      return contributions.offered(
        tx,
        others[0],
        tx.init(x),
        x,
        {'contributions': given, 'progress': weights.sum()},
      )
    if setting == 'sync.merge':
      merge = methods.merge_rule(run)
      assert callable(merge)
      counts = sorted({1, min(2, run.places), run.island_count, run.places})
      return [merge(others[:k], weights[:k]) for k in counts]
    if setting == 'sync.island_rule':
      rule = methods.checked_rule(run)
      assert rule is not None
      merged = Merged(x, others[0], weights[0] > 0, others[1], others[2])
      return rule.send(x, rule.init(x)), rule.receive(
        others[3], merged, rule.init(x)
      )
    codec = {'sync.upload': methods.upload, 'sync.download': methods.download}[
      setting
    ](run)
    encoded, state = compress.encode_with_state(
      x, codec, compress.initial_state(x, codec)
    )
    return compress.decode(encoded), encoded.arrays, state

  count = max(4, run.places if setting == 'sync.merge' else 0)
  specs = map(planned.partition.specs, range(run.sync.fragments))
  weights = np.ones(count, np.float32)
  found = [traces.digest(apply, x, [x] * count, weights) for x in specs]
  return ' '.join(dict.fromkeys(found))


@functools.cache
def _content(file: pathlib.Path, version: tuple[int, int]) -> bytes:
  del version  # It is only a key of the cache.
  with file.open('rb') as opened:
    return hashlib.file_digest(opened, xxhash.xxh3_128).digest()  # type: ignore[arg-type]


def _initial_model(name: str) -> str:
  """Returns the digest of a model's local files, or '' if it has none."""
  source, _, step = name.partition('@')
  folder = pathlib.Path(source).expanduser()
  if (run := RunDir(folder)).config.exists():
    folder = {'': run.model, 'best': run.best}.get(step, run.milestones / step)
  # Git and the Hub record times in hidden files.
  shown = sorted(folder.glob('[!.]*')) or [folder]
  files = [y for x in shown for y in (x, *sorted(x.rglob('*'))) if y.is_file()]
  found = [_content(x, (x.stat().st_size, x.stat().st_mtime_ns)) for x in files]
  return xxhash.xxh3_128_hexdigest(b''.join(found)) if found else ''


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


class Work:
  """A run with its task. Each call of a part reads or traces it anew."""

  def __init__(self, run: RunConfig, task: Task) -> None:
    self.run, self.task = run, task
    self._islands: dict[object, Task] = {}
    self._held_out_batch: PyTree = None

  @functools.cached_property
  def remade(self) -> 'Work':
    """The same with another call of the task's factory, if it has one."""
    if not extensions.is_path(self.run.task):
      return self
    return Work(self.run, assembly.make_task(self.run))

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
    islands = overrides.as_islands(run) if run.has_workers else run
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
        for batch in itertools.islice(batches, held_out.COUNTED_BATCHES_MAX):
          count += 1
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
    return 'none' if batch is None else loss_digest(task, batch, train=False)

  def parts(self) -> dict[str, Callable[[], str]]:
    """Returns the function that digests each part, except for `LOSS`."""
    run, task = self.run, self.task
    parts: dict[str, Callable[[], str]] = {}
    if start := run.branch_from or run.init_from:
      parts[INITIAL_MODEL] = functools.partial(_initial_model, start)
    if run.chaos:
      parts[FAULTS] = functools.partial(_faults, run)
    reader = Reader(task)
    if reader.pipeline:
      parts[DATA] = self._built_in_data
    if not reader.text and not isinstance(task, ParametersOnly):
      parts[HELD_OUT_DATA] = self.held_out_data
    if not is_built_in(task):
      parts[INIT] = lambda: traces.digest(task.init, jax.random.key(0))
      parts[HELD_OUT_LOSS] = self._held_out_loss
    if hasattr(task, 'inner_optimizer'):
      parts[_OPTIMIZER] = functools.partial(_inner_step, run, task)
    flat = schema.to_flat(run)
    for name in extensions.PARAMETERS.keys() - {
      'task',
      'method',
      user_code.CALLBACK,
    }:
      if extensions.is_path(flat[name]) or method_lib.is_part(flat[name]):
        digest = (
          _inner_step
          if name == _OPTIMIZER
          else functools.partial(_exchange, setting=name)
        )
        parts[name] = functools.partial(digest, run, task)
    return dict(sorted(parts.items()))
