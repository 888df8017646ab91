"""The runtime whose islands are processes, from an empty folder to a summary."""

from collections.abc import Callable
import contextlib
import dataclasses
import os
import pathlib
import shutil
import time
from typing import Any

import jax

from diloco_jax.chaos import real
from diloco_jax.config import overrides
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.priority import aside
from diloco_jax.planner import footprint
from diloco_jax.protocol.syncer import tape_reader
from diloco_jax.pytrees import PyTree
from diloco_jax.roles import evaluator as evaluator_role
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.runs.assembly import shards
from diloco_jax.runs.directory import discovery
from diloco_jax.runs.directory import prepare
from diloco_jax.runs.directory import report
from diloco_jax.runs.monitoring import follow
from diloco_jax.runtimes import execution as execution_lib
from diloco_jax.runtimes.execution import Ending
from diloco_jax.runtimes.execution import Execution
from diloco_jax.runtimes.processes import fault_injection
from diloco_jax.runtimes.processes import hosts as hosts_lib
from diloco_jax.runtimes.processes import processes
from diloco_jax.runtimes.processes import supervision
from diloco_jax.runtimes.processes.supervisor import Supervisor
from diloco_jax.status import serving as status_lib
from diloco_jax.storage import parameters
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.process_table import EXIT_OK
from diloco_jax.telemetry.process_table import ProcessTable
from diloco_jax.training import topologies

# How long a syncer may be without islands that run or will; at its end it waits
# for the evaluator.
ALONE_S = 40.0
# A final evaluation with more operations takes minutes on a CPU.
LONG_EVALUATION_FLOPS = 1e13
ROOM_BYTES = 1 << 16  # with less than that, a disk is full


class TrainingRun:
  """A run whose islands are processes."""

  def __init__(
    self,
    run: RunConfig,
    task: Any,
    workdir: pathlib.Path,
    hosts: hosts_lib.Hosts,
  ):
    self._run = run
    self._task = task
    self._workdir = workdir
    self._clock = discovery.clock(workdir)
    self._table = ProcessTable(RunDir(workdir).processes, self._clock.now)
    self._view, self._progress = follow(run, workdir)
    self._on_island = assembly.evaluates_on_island(run, task)
    # Islands then evaluate periodically, and the export is evaluated at the end.
    self._is_periodic_on_island = (
      hosts.has_accelerators
      and not self._on_island
      and assembly.is_slow_on_cpu(run, task)
    )
    self._processes = processes.Processes(
      run,
      workdir,
      self._table,
      self._progress.note,
      hosts,
      islands_evaluate=self._is_periodic_on_island,
    )
    self._supervisor = Supervisor(
      run, workdir, self._processes, self._view, self._progress.note
    )
    self._has_room = True
    if self._on_island or self._is_periodic_on_island:
      self._supervisor.evaluators.clear()
    self.refusals: list[str] = []  # Why no island could start.
    self._evaluation: evaluator_role.Evaluation | None = None
    self._evaluates_here = False  # written down
    self.plan: real.RunPlan | None = None  # Of the faults to inject.
    self._injector: fault_injection.Injector | None = None
    if run.chaos:
      self.plan = real.load(run.chaos, run.island_count, run.seed)
      self._injector = fault_injection.Injector(
        self.plan.faults,
        workdir,
        self._processes,
        self._clock.now,
        run.sync.shards,
      )
      self._processes.addresses = self._injector.addresses
      self._processes.crashes = dict(self.plan.crashes)

  def train(self) -> str:
    """Until the run is over; returns its status."""
    self._progress.start()
    status = report.FAILED
    try:
      status = self._run_to_end()
    except KeyboardInterrupt:
      self._progress.note('stopping; a second signal ends at once')
      status = self._interrupt()
    finally:
      self._end_chaos()
      if self._evaluates_here:
        self._table.end(os.getpid(), EXIT_OK)
      left = [
        x for kind in processes.ROLES for x in self._processes.running(kind)
      ]
      if left:
        self._processes.stop(left, 10.0)
      if self._evaluation is not None:
        with contextlib.suppress(KeyboardInterrupt):
          self._evaluation.close()
      self._progress.stop()
    return status

  def _run_to_end(self) -> str:
    supervisor = self._supervisor
    hosts = self._processes.hosts
    supervisor.start_syncers(hold_islands=hosts.is_local)
    if hosts.has_queue:  # All islands queue at the same time.
      supervisor.start_others()
      return self._watch()
    first = supervisor.start_first(supervisor.islands[0])
    if hosts.shares_devices and not self._on_island:
      aside(self._begin_evaluation)
    # One island compiles, the others find its work in the cache.
    ready = RunDir(self._workdir).ready(0)
    deadline = time.monotonic() + processes.READY_TIMEOUT_S
    while not ready.exists() and supervisor.islands[0].child is first:
      supervisor.attend()
      self._look()
      if time.monotonic() > deadline:
        break
      time.sleep(processes.POLL_S / 4)
    supervisor.start_others()
    return self._watch()

  def _begin_evaluation(self) -> None:
    self._evaluation = evaluator_role.open_evaluation(
      self._run, self._task, self._workdir
    )
    self._evaluation.begin(at_once=True)  # While the islands compile.
    self._table.start(processes.EVALUATOR, 0, None, os.getpid())
    self._evaluates_here = True

  def _look(self) -> None:
    if self._supervisor.syncer.done:  # nobody new finds the other shards
      self._supervisor.dismiss_newcomers()
    self._look_for_room()
    if self._injector is not None and self._view.standing:
      self._injector.begin()  # the first island has joined
    self._name_incarnations()
    self._progress.poll()

  def _look_for_room(self) -> None:
    has_room = shutil.disk_usage(self._workdir).free >= ROOM_BYTES
    if self._has_room and not has_room:
      self._progress.note(
        f'{logs.PREFIX}the disk of {self._workdir} is full: islands '
        'train on, merges wait for room'
      )
    self._has_room = has_room

  def _watch(self) -> str:
    """Until the syncer has ended the run, or nobody is left to go on."""
    supervisor = self._supervisor
    outcome = supervision.supervise(
      supervisor,
      alone_s=ALONE_S,
      after_check=self._look,
      should_stop=lambda: all(x.refusal for x in supervisor.islands),
    )
    if outcome is supervision.Outcome.STOPPED:
      self.refusals = list(dict.fromkeys(x.refusal for x in supervisor.islands))
      supervisor.stop_syncers()
    elif outcome is supervision.Outcome.NO_ISLANDS:
      self._progress.note('no island is left; stopping')
      supervisor.stop_syncers()
      self._gather()
    if outcome is not supervision.Outcome.COMPLETE:
      return report.FAILED
    self._end_chaos()
    self._supervisor.wait_for_islands()
    is_whole = self._gather()
    if is_whole:
      self._evaluate_finally()
    while self._view.poll():
      pass
    ended = self._view.finished
    if ended is not None and ended['reason'] not in tape_reader.DONE:
      self._progress.note(f'the syncer was stopped: {ended["reason"]}')
      return report.INTERRUPTED
    return report.OK if is_whole else report.FAILED

  def _end_chaos(self) -> None:
    if self._injector is not None:
      self._injector.close()
      self._injector = None

  def _gather(self) -> bool:
    """DIR/model, of what several shards have exported; whether all have."""
    try:
      shards.gather(self._run, self._task, self._workdir)
    except (OSError, ValueError) as error:
      self._progress.note(f'there is no whole model: {error}')
      return False
    return True

  def _evaluate_finally(self) -> None:
    if self._on_island and not evaluator_role.has_final(self._workdir):
      self._progress.note('no island has finished the final evaluation')
      if self._has_one_host():
        self._supervisor.evaluate_on_island()
    if self._on_island:
      return
    self._progress.note('evaluating the final model on the held-out set')
    if self._evaluation is None:
      if self._is_periodic_on_island or self._is_worth_accelerators():
        self._supervisor.evaluate_on_island(uses_devices=self._has_one_host())
      else:
        self._supervisor.finish_evaluation()
      self._view.poll()
      row = self._view.evaluation
    else:
      evaluation, self._evaluation = self._evaluation, None
      try:
        row = evaluation.finish(
          parameters.load(RunDir(self._workdir).model, evaluation.param_shapes)
        )
      except (RuntimeError, OSError, ValueError) as error:
        # The model is trained and saved; only its figure is missing.
        self._progress.note(f'the evaluation failed: {error!r}')
        return
    if row is not None and row.get('sample'):
      self._progress.note(f'sample: {row["sample"]!r}')

  def _has_one_host(self) -> bool:
    """All hosts of a TPU slice would have to start together."""
    mesh = overrides.of_island(self._run, 0).mesh
    return not (topologies.tpu(mesh.topology) and mesh.processes > 1)

  def _is_worth_accelerators(self) -> bool:
    """Returns whether the final evaluation is long, and one host can run it."""
    if not self._has_one_host():
      return False
    shapes = assembly.model_shapes(self._task, self._run.seed)
    size = sum(x.size for x in jax.tree.leaves(shapes))
    tokens = self._run.metrics.final_eval_tokens or 1 << 24
    return bool(2 * size * tokens > LONG_EVALUATION_FLOPS)

  def _interrupt(self) -> str:
    """Ctrl-C: the syncer exports Θ and tells the islands to go."""
    try:
      self._supervisor.stop_syncers()
      self._supervisor.wait_for_islands()
      self._gather()
    except KeyboardInterrupt:
      self._progress.note('ending at once')
    return report.INTERRUPTED

  def _name_incarnations(self) -> None:
    """Take over from the tape which incarnation a process is."""
    coordinator = self._supervisor.syncer
    for child in self._processes.running(processes.SYNCER):
      newest = self._view.syncer_incarnation
      if child is coordinator.child and newest > coordinator.known:
        self._table.set_incarnation(child.process.pid, newest, child.host)
    for child in self._processes.running(processes.ISLAND):
      place = self._supervisor.islands[child.index]
      incarnation = self._view.incarnations.get(place.index, 0)
      if place.child is not None and incarnation > place.known:
        self._table.set_incarnation(child.process.pid, incarnation, child.host)


@dataclasses.dataclass
class _Processes(execution_lib.Runtime):
  """The runtime whose islands are processes on some hosts."""

  name: str
  hosts: hosts_lib.Hosts
  make: Callable[[RunConfig, Task], TrainingRun] | None

  def open(
    self,
    run: RunConfig,
    task: Task | None,
    folder: pathlib.Path,
    params: PyTree,
  ) -> prepare.Prepared:
    return prepare.prepare(run, folder, devices_each=self.hosts.devices_each)

  def train(self, execution: Execution) -> Ending:
    run, task, folder, *_ = execution
    if self.make is None:
      self._training = TrainingRun(run, task, folder, self.hosts)
    else:
      self._training = self.make(run, task)
    return Ending(self._training.train(), plan=self._training.plan)

  def finish(self) -> None:
    if refusals := self._training.refusals:
      raise UserError([Problem(x, '', '', '') for x in refusals])


def command(hosts: hosts_lib.Hosts) -> execution_lib.Command:
  """Returns a command that warns if its run will not fit into this machine."""

  def serving(execution: Execution) -> contextlib.AbstractContextManager[None]:
    run, task, folder, *_ = execution
    if hosts.is_local and (
      too_large := footprint.warning(run, task, hosts.devices_each)
    ):
      logs.tell(logs.WARNING, too_large)
    return status_lib.serving(run, folder)

  return execution_lib.Command(serving)


def train_on(
  run: RunConfig,
  workdir: pathlib.Path,
  hosts: hosts_lib.Hosts,
  make: Callable[[RunConfig, Task], TrainingRun] | None = None,
) -> int:
  """Trains on the given hosts, and returns the exit code.

  `make` replaces `TrainingRun`.
  """
  runtime = _Processes(run.launch.runtime, hosts, make)
  return execution_lib.execute(runtime, run, None, workdir, command(hosts))
