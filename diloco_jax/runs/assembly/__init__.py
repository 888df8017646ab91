"""From a configuration to the parts of a run: task, layout, settings.

Every participant assembles its own from the same configuration; the layout's
fingerprint tells whether they agree.
"""

from collections.abc import Iterator
import contextlib
import dataclasses
import functools
import pathlib
from typing import Any, cast

import jax
from jax.sharding import AbstractMesh
import numpy as np

from diloco_jax import algorithm as A
from diloco_jax.config import conversion
from diloco_jax.config import method as method_lib
from diloco_jax.config import overrides
from diloco_jax.config import tasks
from diloco_jax.config import user_code
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import accelerators
from diloco_jax.host import allocator
from diloco_jax.host import extensions
from diloco_jax.host import xla
from diloco_jax.pytrees import PyTree
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.assembly import frozen_sketch
from diloco_jax.runs.assembly import regrouping
from diloco_jax.runs.assembly import task_factory
from diloco_jax.runs.assembly import workers
from diloco_jax.runs.corpus import preparation
from diloco_jax.runs.corpus.island_data import IslandData
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.runs.method import as_written
from diloco_jax.runs.method import callbacks
from diloco_jax.runs.method import method_warnings
from diloco_jax.runs.method import methods
from diloco_jax.runs.method import outer_rows
from diloco_jax.runs.method.layout import Layout as Layout
from diloco_jax.runs.method.layout import layout as layout
from diloco_jax.runs.method.layout import make_fragments as make_fragments
from diloco_jax.runs.method.layout import with_parts as with_parts
from diloco_jax.runs.saved_models import branch_start
from diloco_jax.runs.saved_models import model_state
from diloco_jax.runs.saved_models import progress
from diloco_jax.runs.saved_models import seeding
from diloco_jax.runs.saved_models import tensor_list
from diloco_jax.runs.saved_models import warm_start
from diloco_jax.storage import arrays
from diloco_jax.storage import parameters
from diloco_jax.syncer.store import Store
from diloco_jax.tasks import built_in
from diloco_jax.tasks.base import Task
from diloco_jax.tasks.parameters_only import ParametersOnly
from diloco_jax.telemetry import logs
from diloco_jax.training import frozen
from diloco_jax.training import local_shards
from diloco_jax.training import sharding
from diloco_jax.training import topologies
from diloco_jax.training import validation
from diloco_jax.training.trainer import Trainer

# Up to this many parameters, optimizing `init` takes longer than running it.
_SMALL_MODEL = 1 << 22
_LARGE_MODEL = 500_000_000
_SLOW_EVALUATION_FLOPS = 1e12


def make_task(
  run: conversion.AnyConfig, workdir: pathlib.Path | None = None
) -> Any:
  """The task that the configuration names; `connect` needs the run directory."""
  run = conversion.resolved(run)
  if run.task == tasks.CONNECT:
    if workdir is not None:
      return ParametersOnly(tensor_list.read(workdir))
    got = 'connect, which has no loss or data'
    fix = 'use `diloco-jax syncer`, diloco_jax.connect and diloco_jax.load'
    raise UserError([Problem('task', got, '', fix)])
  if extensions.is_path(run.task):
    return task_factory.make(run)
  data = dataclasses.replace(run.data, batch=run.island_batch)
  adapters = {'lora': run.lora} if run.lora.rank else {}
  return built_in.load(run.task)(run.model, data, run.seed, **adapters)


def own_task(run: RunConfig, task: Any) -> Any:
  """The task as an island needs it that has a batch or corpus of its own.

  The user's task objects cannot be made again, so their batches are regrouped.
  """
  if isinstance(task, workers.Pooled):
    return task if run.has_workers else own_task(run, task.of_one_island)
  if extensions.is_path(run.task):
    return make_task(run) if run.launch.unequal else task
  if _is_object(run, task):
    return regrouping.fit(run, task)
  return task if task.data == run.data else make_task(run)


def of_one_island(run: RunConfig, task: Task) -> Task:
  """Returns the task with the batch of one worker, if the run has workers."""
  if not run.has_workers or _is_object(run, task):
    return task
  return cast(Task, make_task(overrides.as_islands(run)))


def with_workers(run: RunConfig, task: Task) -> Task:
  """Returns the task of a data-parallel job with the data of its islands.

  Any other task is returned as it is.

  Raises:
    UserError: The islands' batches cannot be joined.
  """
  if not run.has_workers or isinstance(task, (workers.Pooled, ParametersOnly)):
    return task
  is_object = _is_object(run, task)
  has_sites = overrides.has_sites(run) and not is_object
  reader = Reader(task)
  if reader.pipeline is not None and reader.joins_batches and not has_sites:
    return task  # Its one data shard has all rows.
  islands = overrides.as_islands(run)
  plain = of_one_island(run, task)
  tasks = [x for _, x in island_tasks(islands, plain)]
  return cast(Task, workers.Pooled(run, own_task(run, task), plain, tasks))


def _is_object(run: RunConfig, task: Task) -> bool:
  """Returns whether `make_task` would make another kind of task."""
  return not extensions.is_path(run.task) and built_in.name_of(task) != run.task


def warn_of_ignored_settings(run: RunConfig, task: Task) -> None:
  """Reports each data setting that a task object cannot follow, once."""
  if not _is_object(run, task):
    return
  islands = [overrides.of_island(run, k) for k in range(run.island_count)]
  if run.has_workers:
    islands += [x for x in overrides.of_workers(run) if x.names_own_data]
  distinct = {(own.data, own.given): own for own in islands}.values()
  texts = (x for own in distinct for x in regrouping.warnings(own, task))
  for text in dict.fromkeys(texts):
    logs.tell(logs.WARNING, text)


def first_batch(task: Any, lanes: int = 1) -> Any:
  """A batch as training has them. Raises UserError where there is none."""
  return Reader(task).first_batch(lanes)


def check_batch(run: RunConfig, task: Task) -> None:
  """Raises UserError if a factory's task ignores the island's batch size."""
  if extensions.is_path(run.task):
    with extensions.blamed('task', run.task):
      batch = preparation.blank_batch(task) or first_batch(task, run.lanes)
    task_factory.check_batch(run, batch)


def check_extensions(run: RunConfig, shapes: PyTree) -> None:
  """Raises UserError if the code that the settings name cannot be used."""
  user_code.load(user_code.named(run))
  planned = layout(run, shapes)
  methods.check(planned.run, planned.partition)
  outer_rows.check(planned.run, planned.partition)
  as_written.check_rule(run, methods.island_rule(run))
  callbacks.load(run)


def island_tasks(run: RunConfig, task: Task) -> list[tuple[RunConfig, Task]]:
  """Returns the configuration and the task of each configured island."""
  islands = [overrides.of_island(run, k) for k in range(run.island_count)]
  distinct = {x.data: x for x in islands}
  made = {data: own_task(x, task) for data, x in distinct.items()}
  return [(x, made[x.data]) for x in islands]


def check_data(run: RunConfig, task: Any) -> None:
  """Whether every island finds a batch to begin with.

  Args:
    run: the configuration.
    task: of islands that have no data of their own.

  Raises:
    UserError: a path, a file or its text cannot be used, or there are fewer
      samples than islands.
  """
  check_batch(run, task)
  islands = island_tasks(run, task)
  sources = [x.data_source for x, _ in islands]
  for k in {x.data: k for k, (x, _) in enumerate(islands)}.values():
    check_batch(*islands[k])
    IslandData(*islands[k]).first_batch(sources.count(sources[k]))


def param_shapes(task: Any, seed: int) -> Any:
  """Returns `model_shapes` with None in place of the frozen parameters."""
  return frozen.split(task, model_shapes(task, seed))[0]


def model_shapes(task: Task, seed: int) -> PyTree:
  """Shapes of all parameters, without allocating them.

  Raises:
    UserError: they cannot be trained and merged.
  """
  params, _ = validation.init_shapes(task, jax.random.key(seed))
  return params


def evaluates_on_island(run: RunConfig, task: Task) -> bool:
  """Returns whether an island evaluates the global model, in place of an evaluator."""
  if run.launch.runtime == 'virtual':
    return False  # Evaluation uses the islands' devices there anyway.
  if run.metrics.eval_on != 'auto':
    return run.metrics.eval_on == 'island'
  return IslandData(run, task).is_unused or (
    sum(x.size for x in jax.tree.leaves(model_shapes(task, run.seed)))
    >= _LARGE_MODEL
  )


def is_slow_on_cpu(run: RunConfig, task: Task) -> bool:
  """Returns whether the periodic evaluations should use the islands' accelerators."""
  size = sum(x.size for x in jax.tree.leaves(model_shapes(task, run.seed)))
  flops = 2 * size * run.metrics.eval_tokens
  return run.metrics.eval_on == 'auto' and flops > _SLOW_EVALUATION_FLOPS


def make_trainer(
  run: RunConfig,
  task: Any,
  devices: Any = None,
  workdir: pathlib.Path | None = None,
) -> Trainer:
  """The inner training of one island; see `frozen_params` for `workdir`."""
  placed: list[PyTree] = []  # A reference to the trainer would keep it alive.
  inner, branched = progress.inner_schedule(run)
  is_part = method_lib.is_part(inner.optimizer)
  has_own_length = 'inner.total_steps' in run.given
  trainer = Trainer(
    task,
    inner,
    run.mesh,
    seed=run.seed,
    batch_size=run.island_batch,
    devices=devices,
    frozen=lambda: frozen_params(run, task, workdir, placed[0]),
    steps=run.steps,
    steps_may_change=(run.counts_epochs and not has_own_length)
    or bool(run.method and run.follows_tokens),
    follows_tokens=run.follows_tokens,
    tensors=run.sync.tensors,
    initial=lambda: initial_params(warm_start.located(run), task, workdir),
    branched=branched,
    optimizer=methods.inner_optimizer(run) if is_part else None,
    state_leases=IslandData(run, task).state_leases,
    resets_references=inner.relative_state
    and not run.migrated.fixed_references,
    has_loaded_state=bool(run.init_from) and run.migrated.loads_model_state,
    chooses_bf16=not (inner.muon_bf16 or 'inner.muon_bf16' in run.given),
    islands=run.starting_islands,
  )
  trainer.samples_rows = run.migrated.samples_rows
  placed.append(trainer.frozen_shapes)
  if (where := trainer.optimizer.collectives_in) and not run.is_one_program:
    got = (
      "a collective over the axis 'island', which separate islands do not have"
    )
    fix = 'use launch.runtime=one_program or algorithm.diloco'
    raise UserError([Problem(where, got, '', fix)])
  if run.sync.guards and run.preset != 'data_parallel':
    trainer.limit_gradients()
  return trainer


def device_parts(islands: int) -> list[list[jax.Device]]:
  """Returns disjoint devices for each island, or deals the islands out."""
  devices = tuple(jax.local_devices())
  return [list(accelerators.part(devices, k, islands)) for k in range(islands)]


def make_measurer(
  run: RunConfig,
  task: Any,
  *,
  beside: bool,
  workdir: pathlib.Path | None = None,
) -> Trainer:
  """For who is no island: it has no part in a mesh of several processes.

  Nor in one whose devices islands compute on: two programs in which the same
  devices talk may not run at a time. Then it has one device.

  Args:
    run: the configuration.
    task: what is measured.
    beside: islands compute on the devices of this process.
    workdir: see `frozen_params`.
  """
  if run.mesh.processes == 1 and not beside:
    trainer = make_trainer(run, task, workdir=workdir)
  else:
    trainer = trainer_on(run, task, jax.local_devices()[0], workdir)
  if workdir is not None:
    _, _, shapes = trainer.carry
    read = functools.partial(model_state.read_trained, workdir, shapes)
    return trainer.evaluating(read, functools.partial(read, is_mean=True))
  return trainer


def without_optimizer(run: RunConfig) -> RunConfig:
  """Returns a config for evaluation, which needs none of the user's optimizers."""
  if ':' not in run.inner.optimizer:
    return run
  inner = dataclasses.replace(run.inner, optimizer='adamw')
  return dataclasses.replace(run, inner=inner)


def trainer_on(
  run: RunConfig,
  task: Task,
  device: jax.Device,
  workdir: pathlib.Path | None = None,
) -> Trainer:
  """Returns a trainer that has the whole model on one device."""
  alone = dataclasses.replace(run, mesh=sharding.MeshOptions())
  return make_trainer(alone, task, [device], workdir)


def check_mesh(run: RunConfig, task: Any) -> None:
  """Raises UserError where mesh or batch do not fit an island on this host."""
  if run.is_one_program:
    mesh = sharding.make_program_mesh(run.mesh, run.island_count, jax.devices())
    make_trainer(run, task, mesh)
  elif run.launch.runtime == 'threads':  # each has its part of the devices
    make_trainer(run, task, device_parts(run.island_count)[0])
  else:
    make_measurer(run, task, beside=False)


def check_gangs(run: RunConfig, task: Any, devices_each: int = 0) -> None:
  """Whether islands can be sharded as they are to be that this process is not.

  Args:
    run: the configuration.
    task: what is trained.
    devices_each: of each island; 0: its processes have as many as this one, or
      what Ray gives them.

  Raises:
    UserError: mesh, batch or dimensions do not fit.
  """
  islands = [overrides.of_island(run, k) for k in range(run.island_count)]
  gangs = {
    (x.mesh, x.island_batch, x.inner.accumulate, x.launch.ray_gpus): x
    for x in islands
    if x.mesh.processes > 1 or x.launch.runtime == 'ray' or devices_each
  }
  for own in gangs.values():
    each = devices_each // own.mesh.processes or jax.local_device_count()
    if 0 < devices_each < own.mesh.processes:
      raise UserError([_too_few(devices_each, own.mesh.processes)])
    if own.launch.runtime == 'ray' and own.launch.ray_gpus >= 1:
      each = int(own.launch.ray_gpus)
    devices = own.mesh.processes * each
    follows = topologies.tpu(own.mesh.topology) or own.launch.ray_gpus < 0
    if own.launch.runtime == 'ray' and own.mesh.topology and follows:
      devices = topologies.find(own.mesh.topology).chips
    sharding.fit(
      model_shapes(task, run.seed),
      AbstractMesh(sharding.axis_sizes(own.mesh, devices), sharding.AXES),
      getattr(task, 'sharding_rules', dict)(),
      own.island_batch,
      own.inner.accumulate,
    )


def _too_few(devices: int, processes: int) -> Problem:
  return Problem(
    'mesh.processes',
    str(processes),
    f'at most {devices}, the accelerators that an island has here',
    'processes of one island cannot share one',
  )


def make_store(
  planned: Layout, task: Task | None = None, workdir: pathlib.Path | None = None
) -> Store:
  """The syncer's Θ and outer optimizer. A branch needs its run directory."""
  run, settings = planned.run, planned.settings

  def first_outer(fragment: int) -> dict[str, np.ndarray] | None:
    if not run.branch_from or workdir is None:
      return None
    return branch_start.outer_state(
      workdir, fragment * settings.shards + settings.shard
    )

  allocator.configure(sum(planned.partition.sizes))
  is_own = extensions.is_path(run.outer.rule)
  watcher = method_warnings.MethodWarnings(
    run,
    methods.total_merges(run, task if is_own else None),
    lambda: outer_rows.reads_progress(run, planned.partition),
  )
  return Store(
    planned.partition,
    methods.outer_optimizer(run, task),
    rule=methods.merge_rule(run),
    islands=run.island_count,
    upload=methods.upload(run),
    download=methods.download(run),
    first_outer=first_outer,
    first_merges=run.branch.merges,
    rows=run.island_rows if is_own else 0,
    watcher=None if settings.shard else watcher,
    uploads=methods.uploads(run, planned.partition),
  )


def makes_start(planned: Layout) -> bool:
  """Returns whether islands try to make the initial parameters themselves.

  A small model arrives sooner than its initialization compiles, unless a
  simulated link limits the bandwidth.
  """
  run = planned.run
  links = (overrides.of_island(run, k).launch for k in range(run.places))
  is_large = sum(planned.partition.sizes) > _SMALL_MODEL
  is_slow = is_large or any(x.bandwidth_mbps or x.syncer_mbps for x in links)
  return is_slow and run.launch.runtime != 'threads' and not run.branch_from


def start_params(task: Any, seed: int) -> Any:
  """Θ(0), made from task and seed, on the host."""
  if isinstance(task, ParametersOnly):  # Compiling would embed them all.
    return jax.device_get(task.params)
  on_cpu = jax.default_backend() == 'cpu'
  key = jax.random.key(seed)
  if jax.config.jax_disable_jit:
    return jax.device_get(task.init(key)[0])
  init = validation.initializer(task)
  options = dict(xla.cpu_compiler_options()) if on_cpu else {}
  size = sum(x.size for x in jax.tree.leaves(jax.eval_shape(init, key)))
  if on_cpu and size <= _SMALL_MODEL:
    options['xla_backend_optimization_level'] = 1
  params, _ = jax.jit(lambda key: init(key), compiler_options=options)(key)
  return jax.device_get(params)


def _initial_model(
  run: RunConfig, task: Task, workdir: pathlib.Path | None
) -> PyTree:
  if workdir is not None and RunDir(workdir).initial.exists():
    return seeding.read(workdir, model_shapes(task, run.seed))
  if not run.init_from:
    return start_params(task, run.seed)
  shapes = model_shapes(task, run.seed)
  params = warm_start.load(run, task, shapes)
  if len(jax.tree.leaves(params)) == len(jax.tree.leaves(shapes)):
    return params
  return frozen.join(params, _drawn_trainable(task, run.seed))


def _drawn_trainable(task: Task, seed: int) -> PyTree:
  """Like `start_params`, but the frozen parameters are never made."""
  draw = jax.jit(lambda key: frozen.split(task, task.init(key)[0])[0])
  return jax.device_get(draw(jax.random.key(seed)))


def initial_params(
  run: RunConfig, task: Task, workdir: pathlib.Path | None = None
) -> PyTree:
  """Returns the trainable parameters that a run starts from, on the host.

  They come from `workdir` if the run was given `params`, and otherwise from
  `init_from` or the seed. Those of a branch are its parent's.
  """
  is_seeded = workdir is not None and RunDir(workdir).initial.exists()
  if run.lora.adapter and not is_seeded:
    return warm_start.load_adapter(run, task, model_shapes(task, run.seed))
  if run.lora.rank and not is_seeded and not warm_start.is_from_run(run):
    return _drawn_trainable(task, run.seed)  # The syncer never reads the base.
  return frozen.split(task, _initial_model(run, task, workdir))[0]


def first_global_params(
  run: RunConfig, task: Task, workdir: pathlib.Path
) -> PyTree:
  """Like `initial_params`, but a branch starts from its branch point."""
  if run.branch_from:
    return branch_start.params(workdir, param_shapes(task, run.seed))
  return initial_params(run, task, workdir)


def frozen_params(
  run: RunConfig,
  task: Task,
  workdir: pathlib.Path | None = None,
  placed: PyTree = None,
) -> PyTree:
  """Returns the frozen parameters, or None if there are none.

  They are read from `workdir` if the run has stored them there, and otherwise
  come from where `initial_params` do. With `placed`, their shapes with shardings,
  each goes to its devices before the next is read.

  Raises:
    UserError: They cannot be read.
  """
  with _frozen_sources(run, task, workdir) as (values, source):
    leaves, structure = jax.tree.flatten(values)
    targets = jax.tree.leaves(placed)

    def fetch(k: int) -> np.ndarray:
      x = leaves[k] = np.asarray(leaves[k])
      if targets:
        leaves[k] = jax.block_until_ready(
          local_shards.place(x, targets[k].sharding)
        )
      return x

    passing = (
      arrays.Lazy(x.shape, x.dtype, functools.partial(fetch, k))
      for k, x in enumerate(leaves)
    )
    if leaves:
      _verified(run, structure.unflatten(passing), source)
  return structure.unflatten(leaves)


@contextlib.contextmanager
def _frozen_sources(
  run: RunConfig, task: Task, workdir: pathlib.Path | None
) -> Iterator[tuple[PyTree, str]]:
  """Yields the frozen parameters, unread where possible, and their origin."""
  whole = model_shapes(task, run.seed)
  if (shapes := frozen.split(task, whole)[1]) is None:
    yield None, ''
  elif workdir is None or not RunDir(workdir).frozen.exists():
    run = warm_start.located(run)
    if (values := warm_start.load_frozen(run, task, whole)) is None:
      _, values = frozen.split(task, _initial_model(run, task, workdir))
      values = jax.tree.map(
        lambda x, y: x.astype(y.dtype, copy=False), values, shapes
      )
    yield values, run.init_from
  else:
    folder = RunDir(workdir).frozen
    expected = "intact frozen parameters with the task's names and shapes"
    with parameters.reporting_damage(folder, expected):
      yield parameters.load(folder, shapes, lazily=True), str(folder)


def _verified(run: RunConfig, values: PyTree, source: str) -> str:
  """Reads frozen parameters, and returns their digest if they are the run's."""
  wanted = run.checkpoint.frozen_digest
  if not run.init_from:
    return frozen_sketch.verified(values, wanted, source)
  named = zip(A.leaf_names(values), jax.tree.leaves(values), strict=True)
  got = A.tree_digest(dict(named))
  if wanted and got != wanted:
    problem = Problem(
      f'the frozen parameters in {source}',
      f'the digest {got}',
      f'{wanted}, that of the model that the run began with',
      "use the same checkpoint as the syncer, or copy the run's folder `frozen`",
    )
    raise UserError([problem])
  return got


def store_frozen(
  run: RunConfig, task: Task, workdir: pathlib.Path
) -> RunConfig:
  """Writes the frozen parameters of a new run, if it has any.

  Returns:
    `run`, with their digest. Those from the seed get a sketch instead, because
    they may differ in their last bits between platforms.
  """
  with _frozen_sources(run, task, workdir) as (values, source):
    if values is None:
      return run
    digest = _verified(run, values, source)
  parameters.save(RunDir(workdir).frozen, values)
  if run.checkpoint.frozen_digest:
    return run
  checkpoint = dataclasses.replace(run.checkpoint, frozen_digest=digest)
  return dataclasses.replace(run, checkpoint=checkpoint)


def with_frozen(
  run: RunConfig, task: Task, workdir: pathlib.Path, params: PyTree
) -> PyTree:
  """Returns the whole model, given its trainable parameters."""
  return frozen.join(params, frozen_params(run, task, workdir))
