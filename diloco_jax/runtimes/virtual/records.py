"""Writes the event logs, the metrics and the milestones of a virtual run."""

from collections.abc import Sequence
import math
import pathlib

from diloco_jax.protocol import actions as a
from diloco_jax.protocol.island.state import Checkpoint
from diloco_jax.protocol.island.state import IslandState
from diloco_jax.protocol.syncer import state as s
from diloco_jax.pytrees import PyTree
from diloco_jax.roles import evaluator as evaluator_role
from diloco_jax.roles import recorder
from diloco_jax.run_dir import EVALUATOR
from diloco_jax.run_dir import SYNCER
from diloco_jax.run_dir import RunDir
from diloco_jax.run_dir import island_name
from diloco_jax.runs import assembly
from diloco_jax.runs.method import callbacks
from diloco_jax.runs.saved_models import spike_warnings
from diloco_jax.runs.saved_models.milestones import Milestones
from diloco_jax.runtimes.virtual import evaluation
from diloco_jax.runtimes.virtual import islands
from diloco_jax.runtimes.virtual.contents import Contents
from diloco_jax.runtimes.virtual.engine.array_backend import ArraySyncer
from diloco_jax.runtimes.virtual.engine.island_host import IslandHost
from diloco_jax.runtimes.virtual.engine.observer import Observer
from diloco_jax.runtimes.virtual.engine.world import World
from diloco_jax.syncer.store import Store
from diloco_jax.telemetry import jsonl
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.event_log import tape_records
from diloco_jax.telemetry.metrics import IslandMetrics
from diloco_jax.telemetry.metrics import MetricsWriter
from diloco_jax.telemetry.metrics import RowWriter

ROW_EVERY_S = 10.0  # of the syncer's metrics
# The files of further islands are open only while they are written, because macOS
# allows a process 256 open files by default.
_OPEN_ISLANDS_MAX = 32
State = IslandState | s.SyncerState


def _store_of(world: World) -> Store:
  assert isinstance(world.syncer.contents, ArraySyncer)
  store: Store = world.syncer.contents.store
  return store


def _arrays_of(host: IslandHost) -> islands.Island:
  assert isinstance(host.contents, islands.Island)
  return host.contents


def own_step(world: World) -> int:
  """Returns the global step of a data-parallel job's island."""
  host = world.islands[0]
  step: int = world.settings.first_step + host.step - host.state.step_offset
  return step


class _Rows(list[jsonl.Row]):
  """Collects rows in place of a file."""

  def row(self, **fields: object) -> None:
    self.append(jsonl.finite(fields))

  def close(self) -> None:
    pass


class Records(Observer):
  """Observes a world and writes the run folder, as the roles would.

  Args:
    planned: The run.
    workdir: the run folder.
    contents: The arrays of the world.
    evaluator: Measures the held-out metrics.
    every: global steps between two evaluations; 0: only the final one.
    tensorboard: Whether to write event files too.
    first_step: The global step of the last evaluation, or of a branch's start.
    resumed_step: The global step of the checkpoint from which the run resumes.
  """

  def __init__(
    self,
    planned: assembly.Layout,
    workdir: pathlib.Path,
    contents: Contents,
    evaluator: evaluation.Evaluation,
    *,
    every: int,
    tensorboard: bool,
    first_step: int,
    resumed_step: int,
  ):
    run = self._run = planned.run
    self._brief = run.metrics.brief  # Ten steps share a row, however long.
    self._resumed_step = resumed_step
    self._milestones = Milestones(run, workdir, planned.settings)
    self._milestones.find_model_state = contents.trained_state
    self._spikes = spike_warnings.Watch(run, workdir)
    self._workdir = workdir
    self._contents = contents
    self._evaluator = evaluator
    self._evaluate_every = every
    self.evaluated_step = first_step
    self._now = 0.0
    self._tapes: dict[str, recorder.DirectRecorder] = {}
    self._begun: set[str] = set()  # Their present machine is on the tape.
    self._islands: dict[str, IslandMetrics] = {}
    self._writers: dict[str, MetricsWriter] = {}  # Those of the islands.
    self._restored: dict[str, Checkpoint | None] = {}
    self._row_at = 0.0
    self._tensorboard = tensorboard
    self._syncer = recorder.open_metrics(workdir, SYNCER, tensorboard)
    self._evaluations = recorder.open_metrics(workdir, EVALUATOR, tensorboard)

  def on_start(self, world: World, who: str) -> None:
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
    world: World,
    who: str,
    life: int,
    old: State,
    event: a.Event | None,
    new: State,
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
        assert isinstance(old, IslandState) and isinstance(new, IslandState)
        host = world.islands[int(who.partition('/')[2])]
        own = _arrays_of(host)
        if own.trainer.skipped:  # A merge may be the cause.
          _store_of(world).raise_if_not_finite()
        self._step(name, event, old, new, own.trainer)
        self._watch_loss(world, new.island, new.incarnation, event.loss)
        if world.settings.data_parallel:  # It publishes its model only rarely.
          self._evaluate_if_due(world, own_step(world), own.params)
    for kind, fields in tape_records.decisions(actions):
      self._tapes[name].append(kind, fields)
      if world.scenario.pool and kind in ('joined', 'lapsed'):
        self._row_at = self._now  # The report draws each change of the pool.
      if self._brief and kind == 'lapsed':
        # The summary tells a partition from a freeze by the island's last row.
        self._end_row(island_name(fields['island']))
      if kind in ('checkpoint_unused', 'parts_vacant'):
        logs.decide_warnings({'kind': kind, **dict(fields)})
    if isinstance(new, s.SyncerState):
      if self._now >= self._row_at:
        self._row(new, world)
      if self._milestones.has_gone_back(new):
        self._row(new, world, abandoned_after=new.global_step)
      if step := self._milestones.due(new):
        self._milestones.keep(step, _store_of(world))
      if self._evaluate_every:
        self._evaluate_if_due(world, new.global_step)
    elif int(who.partition('/')[2]) >= _OPEN_ISLANDS_MAX:
      self._tapes[name].release()
      if name in self._writers:
        self._writers[name].release()

  def _end_row(self, name: str) -> None:
    if name in self._islands:
      self._islands[name].flush()
      self._writers[name].release()

  def _is_due(self, step: int) -> bool:
    return 0 < self._evaluate_every <= step - self.evaluated_step

  def awaits_parameters(self, world: World) -> bool:
    """Returns whether it will evaluate a data-parallel job's finished step."""
    return bool(world.settings.data_parallel) and self._is_due(own_step(world))

  def _evaluate_if_due(
    self, world: World, step: int, params: PyTree = None
  ) -> None:
    if self._is_due(step):
      self._row(world.syncer.state, world)  # It has the traffic so far.
      self.evaluate(world, step, params, final=False)

  def report_merge(
    self, world: World, action: a.Merge, deltas: Sequence[PyTree]
  ) -> None:
    state, store = world.syncer.state, _store_of(world)
    store.raise_if_not_finite()
    outer = store.outer_state(action.fragment)
    if fields := self._contents.callback.on_merge(
      callbacks.deferred_merge(state, store, action, deltas, outer)
    ):
      self._row(state, world, **fields)

  def _watch_loss(
    self, world: World, island: int, incarnation: int, loss: float | None
  ) -> None:
    state = world.syncer.state
    if loss is not None:
      if fields := self._spikes.on_loss(state, island, incarnation, loss):
        self._row(state, world, **fields)

  def _begin(self, name: str, old: State, new: State) -> None:
    if name not in self._tapes:
      path = RunDir(self._workdir).tape_of(name)
      sealing = recorder.sealing_of(self._run)
      if name == tape_records.SYNCER:
        # A resume then reads only the end of the log.
        sealing = recorder.syncer_sealing_of(self._run, path, old.settings)
      self._tapes[name] = recorder.DirectRecorder(path, sealing)
    self._begun.add(name)
    if isinstance(old, s.SyncerState):
      fields = tape_records.syncer_fields(
        old, remembers=old.recovering is not None
      )
    else:
      fields = tape_records.island_fields(old, self._restored[name])
    self._tapes[name].begin_at(new.now, fields)

  def _new_metrics(
    self, writer: RowWriter, before: IslandState, incarnation: int
  ) -> IslandMetrics:
    return IslandMetrics(
      writer,
      incarnation,
      lambda: self._now,
      step=before.step,
      tokens=before.step_tokens,
      background=False,
      brief=self._brief,
    )

  def _step(
    self,
    name: str,
    event: a.StepsFinished,
    old: IslandState,
    new: IslandState,
    trainer: islands.Training,
  ) -> None:
    if name not in self._islands:
      writer = recorder.open_metrics(self._workdir, name, self._tensorboard)
      self._writers[name] = writer
      self._islands[name] = self._new_metrics(writer, old, new.incarnation)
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
    row = recorder.syncer_row(state, self._now)
    if state.global_step < self._resumed_step:
      # The syncer knows only its last merge until the islands have rejoined.
      row['global_step'] = self._resumed_step
    else:
      self._resumed_step = 0
    self._syncer.row(
      **row,
      **_store_of(world).statistics.row(),
      **traffic,
      **fields,
    )

  def evaluate(
    self, world: World, global_step: int, params: PyTree = None, *, final: bool
  ) -> None:
    """Evaluates the parameters, or else Θ. No virtual time passes."""
    if self._brief:  # The held-out curve counts the tokens in the rows so far.
      for name in self._islands:
        self._end_row(name)
    found = {}
    store, shared = _store_of(world), self._contents.shared
    store.raise_if_not_finite()
    with evaluation.only_warning():
      if params is None:
        # One device would not have room for a model that is sharded.
        read = store.in_place if shared.mesh.size == 1 else store.parameters
        params = read(shared.param_shapes)
      found = self._evaluator.evaluate(
        params, global_step, world.kernel.now, final=final
      )
    self.evaluated_step = global_step
    if not found:
      return
    self._evaluations.row(
      t_s=round(self._now, 3),
      global_step=global_step,
      **evaluator_role.columns(found),
      final=final,
      capped=found['capped'],
    )

  def unwritten_rows(self, world: World) -> dict[str, list[jsonl.Row]]:
    """Returns what each island would still log if its dispatched step ended now."""
    found: dict[str, list[jsonl.Row]] = {}
    for index, host in world.islands.items():
      name, rows, state = island_name(index), _Rows(), host.state
      if name in self._islands:
        metrics = self._islands[name].fork(rows)
      else:
        metrics = self._new_metrics(rows, state, state.incarnation)
      if step := _arrays_of(host).trainer.pending:
        is_finite = math.isfinite(loss := float(step.loss))
        if not is_finite:
          metrics.skip(state.boundary + 1, [step.samples])
        metrics.step(
          step=state.boundary + 1,
          tokens=state.tokens + step.tokens,
          loss=loss if is_finite else None,
          exchange_s=0.0,
          step_time_s=state.newest_step_s or world.scenario.compute.step_s,
          metrics=step.metrics if is_finite else None,
        )
      metrics.close()
      found[name] = rows
    return found

  def flush(self) -> None:
    """Hands all that is written to the operating system."""
    for writer in self._syncer, self._evaluations, *self._writers.values():
      writer.flush()

  def close(self, world: World) -> None:
    state, store = world.syncer.state, _store_of(world)
    self._milestones.finish(state, store)
    self._milestones.close()
    self._row(state, world)
    self._evaluations.close()
    self._syncer.close()
    for metrics in self._islands.values():
      metrics.close()
    for tape in self._tapes.values():
      tape.close()
