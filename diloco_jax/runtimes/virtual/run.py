"""A whole run in this process, in virtual time: the same to the bit each time.

The machines, the arrays and the inner steps are those of production; time,
links and disks are simulated, so that a run of many islands needs one device
and depends on nothing but its configuration and scenario. Islands share one
compiled step.
"""

from collections.abc import Callable, Container, Iterator, Sequence
import contextlib
import dataclasses
import functools
import math
import pathlib
import sys
from typing import Any

import jax
import numpy as np

from diloco_jax import algorithm as A  # noqa: F401  A name of version 0.1.0.
from diloco_jax.chaos import trace
from diloco_jax.chaos.plan import Fault
from diloco_jax.config import overrides
from diloco_jax.config import shards
from diloco_jax.config.schema import LaunchOptions
from diloco_jax.config.schema import RunConfig
from diloco_jax.data.feed import Feed
from diloco_jax.island.exchange.owner import Exchange
from diloco_jax.island.inner_state import InnerState
from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.island.state import Checkpoint
from diloco_jax.protocol.settings import FAST_REJOIN
from diloco_jax.protocol.settings import INTERRUPTED
from diloco_jax.protocol.settings import POSITIONS
from diloco_jax.protocol.syncer import state as s
from diloco_jax.pytrees import PyTree
from diloco_jax.run_dir import EVALUATOR
from diloco_jax.run_dir import SITES
from diloco_jax.run_dir import SYNCER
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.runs.assembly import departures
from diloco_jax.runs.corpus.island_data import IslandData
from diloco_jax.runs.corpus.positions import Position
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.runs.directory import prepare
from diloco_jax.runs.directory.results import RunResult
from diloco_jax.runs.directory.results import collect
from diloco_jax.runs.directory.results import reported
from diloco_jax.runs.method import callbacks
from diloco_jax.runs.saved_models import best_model
from diloco_jax.runs.saved_models import branch_start
from diloco_jax.runs.saved_models import island_health
from diloco_jax.runs.saved_models import milestones as milestones_lib
from diloco_jax.runs.saved_models import model_state
from diloco_jax.runs.saved_models import progress
from diloco_jax.runs.saved_models import spike_warnings
from diloco_jax.runs.saved_models.milestones import Milestones
from diloco_jax.runtimes.roles import evaluator as evaluator_role
from diloco_jax.runtimes.roles import island as island_role
from diloco_jax.runtimes.roles import process
from diloco_jax.runtimes.roles import recorder
from diloco_jax.runtimes.roles import syncer as syncer_role
from diloco_jax.runtimes.virtual import conditions as virtual_conditions
from diloco_jax.runtimes.virtual import rigid_job
from diloco_jax.simulation.engine import array_backend
from diloco_jax.simulation.engine.compute import ComputeSettings
from diloco_jax.simulation.engine.network import NetworkSettings
from diloco_jax.simulation.engine.world import World
from diloco_jax.simulation.observer import Observer
from diloco_jax.simulation.scenario import Scenario
from diloco_jax.storage import described
from diloco_jax.storage import parameters
from diloco_jax.syncer.store import Store
from diloco_jax.syncer.store import Watcher
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.analysis import sites
from diloco_jax.telemetry.analysis import summary as summary_lib
from diloco_jax.telemetry.event_log import tape_records
from diloco_jax.telemetry.event_log.tape_segments import Sealing
from diloco_jax.telemetry.metrics import IslandMetrics
from diloco_jax.training import skipping
from diloco_jax.training import starting
from diloco_jax.training import validation
from diloco_jax.training.train_state import TrainState
from diloco_jax.training.train_step import TrainStep
from diloco_jax.training.trainer import Trainer

STEP_S = 1.0  # of virtual time, where the configuration gives no floor
ROW_EVERY_S = 10.0  # of the syncer's metrics


class StalledError(RuntimeError):
  """The run has not finished by the deadline of its scenario."""


class _Trainer:
  """One island's inner training, on the step that all islands share."""

  def __init__(
    self,
    step: TrainStep,
    task: Any,
    fresh: dict[str, Any],
    skips: skipping.SharedSkips,
    must_stop: Callable[[], bool],
    own_steps: int,
  ):
    self._own_steps = own_steps
    self._following: PyTree = None  # A batch that `is_exhausted` has read.
    self._must_stop = must_stop
    self.batch = validation.rows(step.batch_shapes)
    self.standing = island_health.Trend()
    self._step = step
    self._state: TrainState | None = None  # It is made for the first step.
    self._task = task
    # Until then, a checkpoint or a peer's state can replace this.
    self.extra = self._fresh = fresh
    self._start: m.Start | None = None
    self.progress: m.Progress | None = None
    self.metrics: dict[str, Any] = {}  # Of its last step.
    # The skipped steps that are not logged yet, each with its samples.
    self.skipped: list[tuple[int, m.SampleRange]] = []
    self._skips = skips
    self._island = 0
    self._unread = m.SampleRange(0, 1, 0, -1)
    self._feed = Feed(iter(()))
    self._batches: Iterator[Any] = self._feed

  def put(self, params: Any) -> Any:
    return self._step.model.put(params)

  def inherit(self, extra: dict[str, PyTree]) -> None:
    self.extra = extra

  def inherit_model_state(self, state: PyTree) -> None:
    self.extra['state'] = state

  def follow(self, progress: m.Progress) -> None:
    self.progress = progress

  def begin(self, start: m.Start) -> None:
    self._start, self.progress = start, start.progress
    self._island, self._unread = start.island, start.samples
    self._feed = Feed(Reader(self._task).open(Position.of(start)))
    self._batches, self._following = validation.endless(self._feed), None

  def turn_to(self, samples: m.SampleRange) -> None:
    self._feed.turn_to(samples.lane, samples.begin)
    self._unread, self._following = samples, None

  def is_exhausted(self) -> bool:
    if self._unread.begin < self._own_steps * self.batch:
      return False  # If the batches end this early, `step` raises an error.
    if self._following is None:
      self._following = next(self._feed, None)
    return self._following is None

  def _first_state(self, params: PyTree) -> TrainState:
    inherited = None if self.extra is self._fresh else self.extra
    model = self.extra['state']
    # This frees the placeholder.
    self.extra, self._fresh = {'state': model}, None
    return starting.first_state(
      self._step, self._start, params, inherited, model_state=model
    )

  def step(self, params: Any, step: int) -> tuple[Any, int, float | None]:
    if self._must_stop():
      raise KeyboardInterrupt
    batch = next(self._batches) if self._following is None else self._following
    self._following = None
    state = self._state or self._first_state(params)
    params, self._state, loss, self.metrics = self._step(
      params, state._replace(progress=self.progress), batch
    )
    self.extra = self._state.as_extra()
    tokens = validation.batch_tokens(self._task, batch)
    read = self._unread._replace(end=self._unread.begin + self.batch)
    self._unread = self._unread._replace(begin=read.end)
    loss = float(loss)
    if math.isfinite(loss):
      self._skips.applied()
      self.standing = self.standing.after(step, loss)
      return params, tokens, loss
    self.metrics = {}
    self.skipped.append((step, read))
    self._skips.skipped(self._island, step, read)
    return params, tokens, None


@contextlib.contextmanager
def _only_warning() -> Iterator[None]:
  """Lets a run go on after a failed evaluation."""
  try:
    yield
  except Exception as error:  # The task's code may raise anything.
    evaluator_role.warn_of_failure(error)


def _devices(run: RunConfig) -> list[jax.Device]:
  """Returns as many local devices as an island's mesh and batch can use."""
  devices, sizes = jax.local_devices(), run.mesh.sizes
  fixed = math.prod(x for x in sizes if x > 0)
  rest = max(1, len(devices) // fixed) if -1 in sizes else 1
  if run.mesh.tensor > 0:  # The other axes divide the batch.
    parts = run.inner.accumulate * fixed // run.mesh.tensor
    rest = math.gcd(rest, run.island_batch // parts)
  return devices[: fixed * rest]


class _Contents(array_backend.Arrays):
  """The arrays of a run."""

  def __init__(
    self, planned: assembly.Layout, task: Any, workdir: pathlib.Path
  ):
    run = planned.run
    self._workdir = workdir
    self._task = task
    self._run = run
    self._planned = planned
    self._data = IslandData(run, task)
    self._islands: dict[int, _Trainer] = {}
    self.skips = skipping.SharedSkips()
    self.must_stop: Callable[[], bool] = bool
    # A trace has taken these islands' machines.
    self.vacant: Container[int] = ()
    self._watcher: Watcher | None = None  # A new syncer repeats no warning.
    self.callback = callbacks.Callback(run)
    self.on_merge: Callable[[a.Merge, Sequence[PyTree]], None] = lambda *_: None
    # Islands with the same settings share one compiled step.
    self._trainers: dict[RunConfig, Trainer] = {}
    self._shared = self._trainer_of(run)
    start = self.initial = assembly.first_global_params(run, task, workdir)
    narrows = run.sync.revision >= FAST_REJOIN
    super().__init__(planned.partition, lambda: start, narrows)
    _, extra = island_role.state_shapes(self._shared)
    self._first_state = None
    if run.branch_from:
      self._first_state = model_state.read_trained(workdir, extra['state'])
    inner = InnerState(
      extra,
      None,
      narrows=narrows,
      needs_model_state=run.sync.revision >= POSITIONS,
    )
    self.state_size = inner.size(can_restart=True)
    self._sites = sites.Sites()
    where = island_role.devices_text(self._shared)
    # Standard output belongs to the calling program.
    logs.tell(
      'starting',
      f'training in virtual time on {where}',
      to=lambda x: sys.stderr.write(f'{x}\n'),
    )

  def _trainer_of(self, run: RunConfig) -> Trainer:
    # An island's speed and link change nothing in its steps.
    key = dataclasses.replace(run, launch=self._run.launch)
    if run.task in assembly.TASKS and (
      text := Reader(assembly.own_task(run, self._task)).text
    ):
      # Nor does its text, as long as the batches have the same form.
      text.prepare()
      form = {'path': str(text.has_chat), 'mixture': '', 'eval_path': ''}
      given = tuple(x for x in run.given if x.removeprefix('data.') not in form)
      key = dataclasses.replace(
        key, data=dataclasses.replace(run.data, **form), given=given
      )
    if key not in self._trainers:
      task = assembly.own_task(run, self._task)
      self._trainers[key] = island_role.checked_trainer(
        run,
        task,
        lambda: assembly.make_trainer(run, task, _devices(run), self._workdir),
      ).evaluating(self.trained_state)
    return self._trainers[key]

  def make_fragments(self, index: int) -> Exchange:
    run = overrides.of_island(self._run, index)
    shardings = self._trainer_of(run).param_shardings
    return assembly.make_fragments(self._planned._replace(run=run), shardings)

  def make_store(self) -> Store:
    store = assembly.make_store(self._planned, self._task, self._workdir)
    store.watcher = self._watcher = self._watcher or store.watcher
    store.on_merge = lambda *merge: self.on_merge(*merge)
    return store

  def trainer(self, index: int, life: int) -> _Trainer:
    del life
    run = overrides.of_island(self._run, index)
    step = self._trainer_of(run).train_step
    _, fresh = starting.placeholders(step)
    if self._first_state is not None:
      fresh['state'] = step.model.put_state(self._first_state)
    task = assembly.own_task(run, self._task)
    self._islands[index] = _Trainer(
      step,
      task,
      fresh,
      self.skips,
      lambda: self.must_stop(),
      self._planned.settings.own_steps,
    )
    return self._islands[index]

  def trained_state(self) -> PyTree:
    """Returns the model state of the healthy island with the most steps."""
    standings = {k: x.standing for k, x in self._islands.items()}
    if not any(x.steps for x in standings.values()):
      return self._first_state
    present = {k: x for k, x in standings.items() if k not in self.vacant}
    if any(x.steps for x in present.values()):
      standings = present
    return self._islands[island_health.healthy(standings)[0]].extra['state']

  def save(self, world: World) -> PyTree:
    """Writes the global model and what a branch needs; returns the former."""
    store = world.syncer.contents.store
    notes = progress.notes(progress.of_syncer(self._run, world.syncer.state))
    outer = milestones_lib.outer_by_name(
      enumerate(x.outer for x in store.copies())
    )
    if outer and self._run.checkpoint.every_s:  # Snapshots are only simulated.
      described.save(RunDir(self._workdir).outer, outer, notes)
    params = store.parameters(self._shared.param_shapes)
    parameters.save(RunDir(self._workdir).model, params, notes)
    model_state.save_trained(self._workdir, self.trained_state())
    return params

  def evaluate_start(self) -> None:
    with _only_warning():
      self.evaluate_sites(self.initial, self._run.branch.step, 0.0)

  def evaluate_sites(
    self,
    params: PyTree,
    step: int,
    now: float,
    *,
    final: bool = False,
    keeps: bool = False,
  ) -> None:
    """Logs the held-out loss of each site's own data, if the run has sites."""
    run, losses = self._run, {}
    if not self._data.is_site:
      return
    for index, (own, task) in enumerate(assembly.island_tasks(run, self._task)):
      key = IslandData(own, task).site_key(index)
      if key in losses:
        continue
      trainer = self._trainer_of(own)
      measure = functools.partial(
        evaluator_role.measure, trainer, task, trainer.put(params)
      )
      if final and not losses and self._data.is_unused:
        evaluator_role.export_state(trainer, trainer.put(params), self._workdir)
      found = evaluator_role.measure_site(measure, run.metrics, final)
      if self.callback.wants_evaluations and self._data.is_unused:
        state = trainer.state_for(trainer.put(params))
        found = self.callback.on_evaluation(
          found, step, params, trainer.frozen, state
        )
      row = {'t_s': round(now, 3), 'global_step': step, 'final': final}
      row |= {'island': index, 'site': key, **evaluator_role.columns(found)}
      writer = recorder.open_metrics(self._workdir, SITES)
      with contextlib.closing(writer):
        writer.row(**row)
      self._sites.on_evaluation(row)
      losses[key] = row[sites.LOSS]
    if keeps and run.checkpoint.every_s:
      if best_model.suits_sites(self._workdir, losses, self._sites):
        best_model.keep(self._workdir, params, step, losses)

  def evaluate(
    self,
    params: Any,
    export_to: pathlib.Path | None,
    step: int = 0,
    keeps: bool = False,
    now: float = 0.0,
  ) -> dict[str, float]:
    self.evaluate_sites(
      params, step, now, final=export_to is not None, keeps=keeps
    )
    if self._sites.losses and self._data.is_unused:
      return {}
    placed = self._shared.put(params)
    if export_to is None:
      state = self._shared.state_for(placed)
    else:
      state = evaluator_role.export_state(self._shared, placed, export_to)
    metrics = self._run.metrics
    is_periodic = export_to is None and metrics.eval_every_steps
    tokens_max = (
      metrics.eval_tokens if is_periodic else metrics.final_eval_tokens
    )
    measured = evaluator_role.measure(
      self._shared, self._task, placed, tokens_max, state=state
    )
    if keeps and self._run.checkpoint.every_s and not self._sites.losses:
      best_model.offer(self._workdir, params, step, measured['loss'])
    return self.callback.on_evaluation(
      measured, step, params, self._shared.frozen, state
    )


class _Folder(Observer):
  """Observes a world and writes the run folder, as the roles would.

  Args:
    milestones: keeps the global model at regular steps.
    workdir: the run folder.
    evaluate: Returns the held-out metrics, given parameters or None for Θ, the
      global step, and whether the evaluation is the final one.
    every: global steps between two evaluations; 0: only the final one.
    tensorboard: Whether to write event files too.
    sealing: How the event logs are compacted.
    spikes: Is told of every training loss.
    first_step: The global step at which a branch begins.
  """

  def __init__(
    self,
    milestones: Milestones,
    workdir: pathlib.Path,
    evaluate: Callable[[PyTree, int, bool], dict[str, float]],
    every: int,
    tensorboard: bool = False,
    sealing: Sealing | None = None,
    spikes: spike_warnings.Watch | None = None,
    first_step: int = 0,
  ):
    self._spikes = spikes
    self._sealing = sealing
    self._milestones = milestones
    self._workdir = workdir
    self._evaluate = evaluate
    self._evaluate_every = every
    self._evaluated_step = first_step - first_step % (every or 1)
    self._now = 0.0
    self._tapes: dict[str, recorder.DirectRecorder] = {}
    self._begun: set[str] = set()  # Their present machine is on the tape.
    self._islands: dict[str, IslandMetrics] = {}
    self._restored: dict[str, Checkpoint | None] = {}
    self._row_at = 0.0
    self._tensorboard = tensorboard
    self._syncer = recorder.open_metrics(workdir, SYNCER, tensorboard)
    self._evaluations = recorder.open_metrics(workdir, EVALUATOR, tensorboard)

  def on_start(self, world: Any, who: str) -> None:
    """A process was started: its machine begins anew, on the same tape."""
    name = who.replace('/', '_')
    self._begun.discard(name)
    if name != tape_records.SYNCER:
      newest = world.islands[int(who.partition('/')[2])]
      self._restored[name] = newest.restored
    if name in self._islands:
      self._islands.pop(name).close()

  def on_react(
    self,
    world: Any,
    who: str,
    life: int,
    old: Any,
    event: Any,
    new: Any,
    actions: tuple[a.Action, ...],
  ) -> None:
    del life
    self._now = world.kernel.now
    name = who.replace('/', '_')
    if name not in self._begun:
      self._begin(name, old, new)
    if event is not None:
      self._tapes[name].record(event, actions)
      if isinstance(event, a.StepsFinished):
        host = world.islands[int(who.partition('/')[2])]
        self._step(name, event, old, new, host.contents.trainer)
        self._watch_loss(world, new.island, new.incarnation, event.loss)
        if world.settings.data_parallel:  # It publishes its model only rarely.
          step = world.settings.first_step + host.step - new.step_offset
          self._evaluate_if_due(world, step, host.contents.params)
    for kind, fields in tape_records.decisions(actions):
      self._tapes[name].append(kind, fields)
      if world.scenario.pool and kind in ('joined', 'lapsed'):
        self._row_at = self._now  # The report draws each change of the pool.
      if kind == 'checkpoint_unused':
        logs.decide_warnings({'kind': kind, **dict(fields)})
    if name == tape_records.SYNCER:
      if self._now >= self._row_at:
        self._row(new, world)
      if self._milestones.has_gone_back(new):
        self._row(new, world, abandoned_after=new.global_step)
      if step := self._milestones.due(new):
        self._milestones.keep(step, world.syncer.contents.store)
      self._evaluate_if_due(world, new.global_step)

  def _evaluate_if_due(
    self, world: World, step: int, params: PyTree = None
  ) -> None:
    if 0 < self._evaluate_every <= step - self._evaluated_step:
      self._row(world.syncer.state, world)  # It has the traffic so far.
      self.evaluate(step, jax.tree.map(np.array, params), final=False)

  def report_merge(
    self,
    world: World,
    callback: callbacks.Callback,
    action: a.Merge,
    deltas: Sequence[PyTree],
  ) -> None:
    state, store = world.syncer.state, world.syncer.contents.store
    if fields := callback.on_merge(
      callbacks.deferred_merge(state, store, action, deltas)
    ):
      self._row(state, world, **fields)

  def _watch_loss(
    self, world: World, island: int, incarnation: int, loss: float | None
  ) -> None:
    state = world.syncer.state
    if self._spikes is not None and loss is not None:
      if fields := self._spikes.on_loss(state, island, incarnation, loss):
        self._row(state, world, **fields)

  def _begin(self, name: str, old: Any, new: Any) -> None:
    if name not in self._tapes:
      path = RunDir(self._workdir).tape_of(name)
      self._tapes[name] = recorder.DirectRecorder(path, self._sealing)
    self._begun.add(name)
    if name == tape_records.SYNCER:
      fields = tape_records.syncer_fields(
        old, remembers=old.recovering is not None
      )
    else:
      fields = tape_records.island_fields(old, self._restored[name])
    self._tapes[name].begin_at(new.now, fields)

  def _step(
    self,
    name: str,
    event: a.StepsFinished,
    old: Any,
    new: Any,
    trainer: _Trainer,
  ) -> None:
    if name not in self._islands:
      self._islands[name] = IslandMetrics(
        recorder.open_metrics(self._workdir, name, self._tensorboard),
        new.incarnation,
        lambda: self._now,
        step=old.step,
        tokens=old.step_tokens,
        background=False,
      )
    while trainer.skipped:
      step, samples = trainer.skipped.pop(0)
      self._islands[name].skip(step, [samples])
    self._islands[name].step(
      step=event.step,
      tokens=event.tokens,
      loss=event.loss,
      exchange_s=0.0,
      step_time_s=event.step_time_s,
      state=new.state,
      metrics=trainer.metrics,
    )

  def _row(self, state: s.SyncerState, world: World, **fields: object) -> None:
    self._row_at = self._now + ROW_EVERY_S
    traffic = {
      f'{name}_{way}': round(4 * values)
      for way, values in world.network.delivered.items()
      for name in ('bytes', 'bulk')
    }
    self._syncer.row(
      **syncer_role.metrics_row(state, self._now),
      **world.syncer.contents.store.statistics.row(),
      **traffic,
      **fields,
    )

  def evaluate(
    self, global_step: int, params: PyTree = None, *, final: bool
  ) -> None:
    """Evaluates the parameters, or else Θ. No virtual time passes."""
    found = {}
    with _only_warning():
      found = self._evaluate(params, global_step, final)
    self._evaluated_step = global_step
    if not found:
      return
    self._evaluations.row(
      t_s=round(self._now, 3),
      global_step=global_step,
      **evaluator_role.columns(found),
      final=final,
      capped=found['capped'],
    )

  def close(self, world: World) -> None:
    state, store = world.syncer.state, world.syncer.contents.store
    self._milestones.finish(state, store)
    self._milestones.close()
    self._row(state, world)
    self._evaluations.close()
    self._syncer.close()
    for metrics in self._islands.values():
      metrics.close()
    for tape in self._tapes.values():
      tape.close()


def _step_s(launch: LaunchOptions) -> float:
  return launch.step_floor_ms / 1000 or STEP_S


def scenario_of(planned: assembly.Layout) -> Scenario:
  """A calm world: equal islands, fast links, no faults."""
  run = planned.run
  step_s = _step_s(run.launch)
  count = run.places if run.follows_trace else run.island_count
  own = [overrides.of_island(run, k).launch for k in range(count)]
  return Scenario(
    seed=run.seed,
    settings=planned.settings,
    compute=ComputeSettings(
      step_s=step_s,
      speeds=tuple(x.speed * (step_s / _step_s(x)) for x in own),
      encode_s=0.01 * step_s,
      merge_s=0.01 * step_s,
    ),
    network=NetworkSettings(latency_s=0.01 * step_s),
  )


def _configured(
  planned: assembly.Layout,
  task: Task,
  faults: tuple[Fault, ...],
  state_size: m.StateSize,
) -> Scenario:
  """Returns the world that the configuration describes."""
  run = planned.run
  islands = assembly.island_tasks(run, task)
  islands += [(run, task)] * (run.places - len(islands))
  distinct = {(x.data, x.given): (x, own) for x, own in islands}
  by_data = {key: IslandData(*x) for key, x in distinct.items()}
  records = [by_data[x.data, x.given] for x, _ in islands]
  scenario = virtual_conditions.applied(scenario_of(planned), planned)
  borrows = any(x.borrows for x in records)
  network = dataclasses.replace(
    scenario.network,
    state_ratio=state_size.whole / sum(planned.partition.sizes),
    model_state_size=state_size.essential,
  )
  scenario = dataclasses.replace(
    scenario,
    network=network,
    makes_start=assembly.makes_start(planned),
    borrows=borrows,
    own_data=tuple(
      k for k, x in enumerate(records) if borrows and not x.borrows
    ),
    data=tuple(x.data for x in records),
    sources=tuple(x.sources for x in records),
    source_keys=tuple(x.source_keys for x in records),
    faults=faults,
    pool=virtual_conditions.pool(run),
  )
  if not run.is_rigid:
    return scenario
  workers = [overrides.of_island(run, k).launch for k in range(run.islands)]
  compute_s = [_step_s(x) / x.speed for x in workers]
  return virtual_conditions.as_rigid_job(scenario, planned, compute_s)


def run_in_virtual_time(
  task: Any,
  run: RunConfig,
  workdir: pathlib.Path | None = None,
  *,
  world_of: Callable[[Scenario], Scenario] = lambda calm: calm,
  evaluate: bool = True,
  evaluate_every: int = 0,
  params: PyTree = None,
) -> RunResult:
  """A whole run in virtual time; see `RunResult`.

  Args:
    task: what is trained, one object for all.
    run: the configuration.
    workdir: of the run folder; None: a temporary one that is removed.
    world_of: makes the world of the run from a calm one: how long things
      take, and what goes wrong.
    evaluate: measure the held-out loss of the final Θ.
    evaluate_every: Replaces `metrics.eval_every_steps`.
    params: The initial parameters, in place of those of `task.init`.

  Raises:
    UserError: the run has several shards.
    RuntimeError: the run has not finished by the scenario's deadline, or its
      model has diverged.
  """
  shards.refuse(run.sync.shards, 'virtual time')
  launch = dataclasses.replace(run.launch, runtime='virtual')
  run = branch_start.pinned(dataclasses.replace(run, launch=launch), None)
  params_like = assembly.param_shapes(task, run.seed)
  planned = assembly.layout(run, params_like)
  faults = virtual_conditions.faults(run)
  _warn_at_start(run, planned)
  opened = prepare.new_run(planned.run, task, workdir, params)
  with opened as folder, reported(workdir):
    contents = _Contents(planned, task, folder)
    if evaluate:
      contents.evaluate_start()
    milestones = Milestones(planned.run, folder, planned.settings)
    milestones.find_model_state = contents.trained_state
    observer = _Folder(
      milestones,
      folder,
      lambda own, step, final: contents.evaluate(
        world.syncer.contents.store.parameters(params_like)
        if own is None
        else own,
        folder if final else None,
        step,
        keeps=workdir is not None,
        now=world.kernel.now,
      ),
      evaluate_every or run.metrics.eval_every_steps,
      run.metrics.tensorboard and workdir is not None,
      recorder.sealing_of(run),
      spike_warnings.Watch(run, folder),
      run.branch.step,
    )
    scenario = world_of(_configured(planned, task, faults, contents.state_size))
    assert scenario.settings == planned.settings
    world = World(scenario, (observer,), contents=contents)
    if lost := run.is_rigid and rigid_job.first_loss(faults):
      _abandon(world, lost)
    params = _train(world, contents, observer)
    if evaluate:
      observer.evaluate(world.syncer.state.global_step, final=True)
    observer.close(world)
    whole = assembly.with_frozen(run, task, folder, params)
    return _result(world, folder, whole)


def _warn_at_start(run: RunConfig, planned: assembly.Layout) -> None:
  departures.tell_at_start(run, planned)
  if run.mesh.peak_tflops:
    logs.tell(logs.WARNING, 'mesh.peak_tflops has no effect in virtual time.')
  if stays := virtual_conditions.pool(run):
    logs.tell(
      'starting',
      f'the trace lasts {trace.last_change(stays):,.6g} simulated seconds, with up'
      f' to {1 + max(x.island for x in stays)} islands; a step takes'
      f' {_step_s(run.launch):g} s',
      to=lambda x: sys.stderr.write(f'{x}\n'),
    )


def _abandon(world: World, fault: Fault) -> None:
  """Has a fault end a data-parallel job, with the model that it published last."""

  def stop() -> None:
    if world.syncer.state.phase not in (s.EXPORTING, s.FINISHED):
      logs.tell(
        logs.WARNING,
        f'data parallelism cannot finish, because worker {fault.target} never'
        f' returns after {fault.at:g} s',
      )
      world.syncer.feed(a.StopRequested(world.syncer.now(), INTERRUPTED))

  # The syncer must first have logged its initial model.
  world.kernel.at(max(fault.at, 2 * world.scenario.disk.tape_s), stop)


def _awaits_reset(world: World, index: int) -> bool:
  """Returns whether the guard is rejecting an island, which it will then reset."""
  state = world.syncer.state
  island = state.islands.get(index)
  return bool(state.merges and island and island.offences)


def _train(world: World, contents: _Contents, observer: _Folder) -> PyTree:
  """Returns the final model. After an interrupt or an error, it saves what it has."""
  contents.skips.awaits_reset = functools.partial(_awaits_reset, world)
  if contents.callback.wants_merges:
    contents.on_merge = functools.partial(
      observer.report_merge, world, contents.callback
    )
  last_merge = math.inf

  def stop(reason: str) -> None:
    nonlocal last_merge
    # Data parallelism first publishes its model, which it otherwise does rarely.
    last_merge = world.syncer.state.merges + world.settings.data_parallel

  contents.must_stop = lambda: world.syncer.state.merges >= last_merge
  contents.vacant = world.pool.vacant

  def watch() -> None:
    """An empty pool takes no step that could notice a signal."""
    if contents.must_stop():
      raise KeyboardInterrupt
    if not world.finished:
      world.kernel.after(ROW_EVERY_S, watch)

  if world.scenario.pool:
    watch()
  # A signal takes effect before the next step, and so never within a merge.
  with process.catching_signals(stop, process.unclaimed()):
    try:
      world.run_to_end()
    except BaseException as error:
      with contextlib.suppress(Exception):  # It must not hide the cause.
        observer.close(world)
        is_intact = not isinstance(error, skipping.DivergedError)
        if is_intact and world.syncer.state.merges:
          contents.save(world)
      raise
    if not world.finished:
      raise StalledError(f'the run stands still: {world.syncer.state.phase}')
    params = contents.save(world)
  if last_merge < math.inf:
    observer.close(world)
    raise KeyboardInterrupt
  return params


def _result(world: World, folder: pathlib.Path, params: PyTree) -> RunResult:
  """Also prints what the syncer of a real run would have warned of."""
  own = [host.contents.params for host in world.islands.values()]
  is_abandoned = world.syncer.state.ending.end_reason == INTERRUPTED
  status = summary_lib.UNFINISHED if is_abandoned else summary_lib.OK
  result = collect(folder, params, own, status)
  departures.warn_of_period(folder, result.summary, was_watched=False)
  stalls = summary_lib.stall_warnings(result.summary)
  for text in *stalls, *summary_lib.island_warnings(result.summary):
    logs.tell(logs.WARNING, text)
  return result
