"""A whole run in this process, in virtual time: the same to the bit each time.

The machines, the arrays and the inner steps are those of production; time,
links and disks are simulated, so that a run of many islands needs one device
and depends on nothing but its configuration and scenario.
"""

from collections.abc import Callable
import contextlib
import dataclasses
import functools
import pathlib

from diloco_jax.chaos import trace
from diloco_jax.chaos.plan import Fault
from diloco_jax.config import shards
from diloco_jax.config import user_code
from diloco_jax.config.schema import RunConfig
from diloco_jax.host import compile_cache
from diloco_jax.host import placing
from diloco_jax.host import shared_cache
from diloco_jax.protocol import actions as a
from diloco_jax.protocol.settings import INTERRUPTED
from diloco_jax.protocol.syncer import state as s
from diloco_jax.pytrees import PyTree
from diloco_jax.roles import process
from diloco_jax.runs import assembly
from diloco_jax.runs.assembly import settling
from diloco_jax.runs.directory import prepare
from diloco_jax.runs.directory import virtual_runs
from diloco_jax.runs.saved_models import branch_start
from diloco_jax.runtimes import execution as execution_lib
from diloco_jax.runtimes.execution import Ending
from diloco_jax.runtimes.execution import Execution
from diloco_jax.runtimes.virtual import clients
from diloco_jax.runtimes.virtual import conditions
from diloco_jax.runtimes.virtual import rigid_job
from diloco_jax.runtimes.virtual.checkpoints import Checkpoints
from diloco_jax.runtimes.virtual.checkpoints import Resume
from diloco_jax.runtimes.virtual.contents import Contents
from diloco_jax.runtimes.virtual.engine.scenario import Scenario
from diloco_jax.runtimes.virtual.engine.world import World
from diloco_jax.runtimes.virtual.evaluation import Evaluation
from diloco_jax.runtimes.virtual.records import Records
from diloco_jax.runtimes.virtual.supervision import Supervisor
from diloco_jax.runtimes.virtual.writing import Writer
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.analysis import summary as summary_lib
from diloco_jax.training import skipping


class StalledError(RuntimeError):
  """The run has not finished by the deadline of its scenario."""


@dataclasses.dataclass
class Virtual(execution_lib.Runtime):
  """The runtime that simulates time.

  Attributes:
    world_of: Changes the scenario that the configuration describes.
    evaluate: Whether the initial and the final model are evaluated.
    evaluate_every: Replaces `metrics.eval_every_steps`, unless it is 0.
  """

  world_of: Callable[[Scenario], Scenario] = lambda calm: calm
  evaluate: bool = True
  evaluate_every: int = 0

  name = 'virtual'
  has_syncer = False
  failures = (skipping.DivergedError, StalledError)
  # `open` and `restore` leave these for `train`.
  _faults: tuple[Fault, ...] = dataclasses.field(init=False)
  _checked: prepare.Checked = dataclasses.field(init=False)
  # There are no checkpoints if the directory is temporary.
  _checkpoints: Checkpoints | None = dataclasses.field(init=False, default=None)
  _resume: Resume | None = dataclasses.field(init=False, default=None)
  _writer: Writer = dataclasses.field(init=False)
  # A signal has arrived too late to stop the run.
  _is_interrupted: bool = dataclasses.field(init=False, default=False)

  def open(
    self,
    run: RunConfig,
    task: Task | None,
    folder: pathlib.Path,
    params: PyTree,
  ) -> prepare.Prepared:
    shards.refuse(run.sync.shards, 'virtual time')
    if task is None:
      user_code.load(user_code.named(run))
      is_resumed = virtual_runs.continues(folder)
      run = settling.settled(run, folder if is_resumed else None)
      task = assembly.make_task(virtual_runs.resumed(run, folder))
    asked = clients.fitted(run, task, folder)
    run = branch_start.pinned(virtual_runs.resumed(asked, folder), None)
    self._faults = conditions.faults(run)
    conditions.step_s_of(run)  # It checks `launch.stand_in_for`.
    clients.check(run, task)
    with compile_cache.using(shared_cache.folder()):  # The checks compile too.
      self._checked = virtual_runs.check(asked, run, task, folder, params)
    return virtual_runs.lock(self._checked, params)

  def cache(self, execution: Execution) -> pathlib.Path | None:
    return shared_cache.folder()

  def restore(self, execution: Execution) -> None:
    self._writer = Writer()
    if execution.is_kept:
      virtual_runs.mark_resumable(execution.folder)
      self._checkpoints = Checkpoints(
        self._checked.planned, execution.folder, self._writer
      )
      self._resume = self._checkpoints.go_back()
      assert self._checked.opening is not None
      step = None if self._resume is None else self._resume.global_step
      self._checked.opening.write(execution.folder, step)

  def train(self, execution: Execution) -> Ending:
    run, task, folder, *_ = execution
    planned = assembly.with_parts(self._checked.planned)
    _tell_of_trace(run)
    pooled = assembly.with_workers(run, task)
    contents = Contents(
      planned,
      pooled,
      folder,
      writes_models=not execution.is_trial,
      keeps_islands=execution.needs_islands,
    )
    step = contents.shared.train_step
    contents.streams.begin(-1, step.model.task, step.batch_shapes)
    calm = conditions.configured(
      planned, pooled, self._faults, contents.state_size
    )
    scenario = self.world_of(calm)
    assert scenario.settings == planned.settings
    contents.prepare(scenario)
    has_syncer = contents.placement.has_syncer
    with (
      contextlib.nullcontext() if has_syncer else placing.on_host(),
      contextlib.closing(self._writer),
    ):
      return self._simulate(scenario, pooled, contents, folder)

  def _simulate(
    self,
    scenario: Scenario,
    task: Task,
    contents: Contents,
    folder: pathlib.Path,
  ) -> Ending:
    """Trains a run whose directory and programs are ready."""
    planned, resume = self._checked.planned, self._resume
    run, is_kept = planned.run, self._checkpoints is not None
    keeps = is_kept and contents.writes_models
    evaluation = Evaluation(
      run, task, contents, folder, self._writer, keeps=keeps
    )
    if self.evaluate and resume is None:
      evaluation.evaluate_start()
    restart = resume and resume.restart(planned, contents)
    every = self.evaluate_every or run.metrics.eval_every_steps
    first_step = run.branch.step - run.branch.step % (every or 1)
    records = Records(
      planned,
      folder,
      contents,
      evaluation,
      every=every,
      tensorboard=run.metrics.tensorboard and is_kept,
      first_step=resume.evaluated_step if resume else first_step,
      resumed_step=resume.global_step if resume else 0,
    )
    supervisor = Supervisor(contents, records, self._checkpoints)
    contents.now = functools.partial(
      float, restart.moment.now if restart else 0
    )
    world = World(scenario, (records, supervisor), contents, restart=restart)
    del restart  # The world frees its arrays.
    contents.now = lambda: world.kernel.now
    if lost := run.is_rigid and rigid_job.first_loss(self._faults):
      _abandon(world, lost)
    if self._checkpoints is not None:
      self._checkpoints.begin()
    params = _train(world, contents, records, supervisor)
    self._is_interrupted = supervisor.is_stopping
    if self.evaluate:
      records.evaluate(world, world.syncer.state.global_step, final=True)
    records.close(world)
    self._writer.finish()
    whole = assembly.with_frozen(run, task, folder, params)
    own = [host.contents.params for host in world.islands.values()]
    is_abandoned = world.syncer.state.ending.end_reason == INTERRUPTED
    status = summary_lib.UNFINISHED if is_abandoned else summary_lib.OK
    return Ending(status, whole, own)

  def finish(self) -> None:
    workdir = self._checked.workdir
    if self._checkpoints is not None and not virtual_runs.is_unfinished(
      workdir
    ):
      self._checkpoints.delete()
      if self._is_interrupted:
        virtual_runs.leave_unreturned(workdir)
    if self._is_interrupted:
      logs.remark('checkpoint', 'the run was at its end, and has finished')
      raise KeyboardInterrupt


def _tell_of_trace(run: RunConfig) -> None:
  if stays := conditions.pool(run):
    logs.remark(
      'setup',
      f'the trace lasts {trace.last_change(stays):,.6g} simulated seconds, with up'
      f' to {1 + max(x.island for x in stays)} islands; a step takes'
      f' {conditions.step_s_of(run):g} s',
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
  return bool(state.merges and island and island.trust.offences)


def _train(
  world: World, contents: Contents, records: Records, supervisor: Supervisor
) -> PyTree:
  """Returns the final model. After an interrupt or an error, it saves what it has."""
  contents.skips.awaits_reset = functools.partial(_awaits_reset, world)
  if contents.callback.wants_merges:
    contents.on_merge = functools.partial(records.report_merge, world)
  contents.vacant = world.pool.vacant
  contents.is_awaited = functools.partial(records.awaits_parameters, world)
  # A signal takes effect between two events, and so never within a merge.
  with process.catching_signals(
    lambda reason: supervisor.stop(world, is_urgent=reason != INTERRUPTED),
    process.unclaimed(),
  ):
    try:
      world.run_to_end()  # It calls `islands.Training.step` for each inner step.
    except BaseException as error:
      with contextlib.suppress(Exception):  # It must not hide the cause.
        if any(x.data_error is error for x in contents.trainings.values()):
          supervisor.save_before_ending(world)
      with contextlib.suppress(Exception):
        records.close(world)
        is_intact = not isinstance(error, skipping.DivergedError)
        if is_intact and world.syncer.state.merges:
          contents.export(world.syncer)
      raise
    if not world.finished:
      raise StalledError(f'the run stands still: {world.syncer.state.phase}')
    contents.streams.save()
    return contents.export(world.syncer)
