"""Executes a run, for `train`, `diloco_jax.run` and a sweep, on every runtime.

`execute` is the life of a run: it opens the directory, restores, trains and reports.
A `Runtime` supplies what differs, and its `train` leads to the first step:

* `threads.runtime.Threads` starts a syncer and the islands of `roles.island`.
* `virtual.runtime.Virtual` simulates them, and `virtual.islands` takes their steps.
* `one_program.runtime.OneProgram` runs the loop of `one_program.loop`.
* `processes.runtime` has the runtime whose islands are processes.

A caller says how the outcome is returned. A `Call` returns a `RunResult` or raises,
and a `Command` shows the progress, prints the summary and returns an exit code.
"""

import abc
from collections.abc import Callable, Sequence
import contextlib
import dataclasses
import pathlib
from typing import NamedTuple, Protocol

import jax

from diloco_jax.chaos import real
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import compile_cache
from diloco_jax.host import per_run
from diloco_jax.host import restoring
from diloco_jax.pytrees import PyTree
from diloco_jax.roles import process
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.runs import monitoring
from diloco_jax.runs.directory import prepare
from diloco_jax.runs.directory import report
from diloco_jax.runs.directory import results
from diloco_jax.runs.saved_models import tensor_list
from diloco_jax.storage import parameters
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.jsonl import Row


class Execution(NamedTuple):
  """A run that has been checked, and whose directory is locked."""

  run: RunConfig
  task: Task
  folder: pathlib.Path
  is_kept: bool  # Otherwise the directory is temporary.
  is_resumed: bool
  is_command: bool  # A command shows its progress, and needs no parameters.
  is_trial: bool = False  # Nothing will read its models.
  needs_islands: bool = True  # Whether `Ending.islands` will be read.


class Ending(NamedTuple):
  """How training has ended."""

  status: str
  params: PyTree = None
  islands: Sequence[PyTree] = ()  # Their own parameters.
  plan: real.RunPlan | None = None  # Of the faults that were injected.


class Runtime(abc.ABC):
  """What differs between the runtimes. `execute` calls its methods in this order.

  Attributes:
    name: The value of `launch.runtime`.
    has_syncer: Whether a real syncer prints its warnings during the run, and waits
      for free space itself.
    failures: The errors that a command reports in one line, with exit code 1.
  """

  name: str
  has_syncer = True
  failures: tuple[type[Exception], ...] = ()

  def open(
    self,
    run: RunConfig,
    task: Task | None,
    folder: pathlib.Path,
    params: PyTree,
  ) -> prepare.Prepared:
    """Checks the run, and locks its directory. A command's task is None."""
    if task is None:
      return prepare.prepare(run, folder)
    return prepare.in_threads(run, task, folder, params)

  def cache(self, execution: Execution) -> pathlib.Path | None:
    """Returns the folder for compiled programs, if any."""
    return RunDir(execution.folder).own_cache if execution.is_command else None

  def restore(self, execution: Execution) -> None:
    """Reads the checkpoints, before anything else follows the logs."""
    if execution.is_resumed:
      logs.tell('resumed', f'resuming the run in {execution.folder}')

  @abc.abstractmethod
  def train(self, execution: Execution) -> Ending:
    """Trains until the run ends. After a signal, it saves what it has."""

  def finish(self) -> None:  # noqa: B027  Most runtimes need nothing here.
    """Is called once the summary has been written."""


class Caller[Outcome](Protocol):
  """Turns the ending of a run into what its caller expects."""

  is_trial: bool

  def complete(self, execution: Execution, text: str) -> Outcome:
    """Is called instead of `train` if the run has nothing left to do."""

  def train(self, runtime: Runtime, execution: Execution) -> Outcome:
    """Trains, and writes the summary and the report."""


def execute[Outcome](
  runtime: Runtime,
  run: RunConfig,
  task: Task | None,
  workdir: pathlib.Path | None,
  caller: Caller[Outcome],
  params: PyTree = None,
) -> Outcome:
  """Trains a new run or resumes one, and leaves the process as it found it.

  Args:
    runtime: Where the islands train.
    run: The configuration.
    task: The task. With a `Command`, it is None and the configuration names it.
    workdir: The local run directory, or None for a temporary one.
    caller: A `Call`, a `Summary` or a `Command`.
    params: The initial parameters, in place of those of `task.init`.

  Raises:
    UserError: The configuration, the task or the directory cannot be used.
  """
  with contextlib.ExitStack() as stack:
    stack.enter_context(restoring.restoring())
    stack.enter_context(logs.each_warning_once())
    stack.enter_context(per_run.remembering())
    stack.enter_context(process.interrupted_by_sigterm())
    folder = stack.enter_context(prepare.or_temporary(workdir))
    prepared = runtime.open(run.on(runtime.name), task, folder, params)
    stack.callback(prepared.lock.release)
    run = prepared.run
    execution = Execution(
      run,
      prepared.task,
      folder,
      is_kept=workdir is not None,
      is_resumed=prepared.again,
      is_command=task is None,
      is_trial=caller.is_trial,
      needs_islands=isinstance(caller, Call),
    )
    if execution.is_command:
      process.choose_log(run, 'launcher', 0)
    if prepared.again and (done := report.is_done(run, folder)):
      return caller.complete(execution, done)
    stack.enter_context(compile_cache.using(runtime.cache(execution)))
    if not runtime.has_syncer:
      stack.enter_context(results.awaiting_room(folder))
    runtime.restore(execution)
    with monitoring.running(run, folder), results.reported_on_error(workdir):
      outcome = caller.train(runtime, execution)
    runtime.finish()
    return outcome


def exported(run: RunConfig, task: Task, folder: pathlib.Path) -> PyTree:
  """Returns the parameters that a finished run has returned."""
  shapes = tensor_list.in_float32(assembly.param_shapes(task, run.seed))
  params = jax.device_get(parameters.load(RunDir(folder).model, shapes))
  return assembly.with_frozen(run, task, folder, params)


class Call:
  """A call from Python, which opens no port and gets a `RunResult`."""

  is_trial = False

  def complete(self, execution: Execution, text: str) -> results.RunResult:
    run, task, folder, *_ = execution
    logs.tell('complete', text.replace('--config.', 'config.'))
    return results.stored(folder, exported(run, task, folder))

  def train(self, runtime: Runtime, execution: Execution) -> results.RunResult:
    status, params, islands, _ = runtime.train(execution)
    summary = report.write(
      execution.folder, status, page='optional' if execution.is_kept else 'none'
    )
    report.warn(execution.folder, summary, was_watched=runtime.has_syncer)
    return results.of(execution.folder, summary, params, islands)


@dataclasses.dataclass
class Summary:
  """A run of a sweep, which gets only its summary. A trial has no report."""

  is_trial: bool

  def complete(self, execution: Execution, text: str) -> Row:
    return Call().complete(execution, text).summary

  def train(self, runtime: Runtime, execution: Execution) -> Row:
    status = runtime.train(execution).status
    if self.is_trial:  # A search tries bad values on purpose.
      return report.write(execution.folder, status, page='none')
    summary = report.write(execution.folder, status, page='optional')
    report.warn(execution.folder, summary, was_watched=runtime.has_syncer)
    return summary


@dataclasses.dataclass
class Command:
  """The command `train`, which serves a status page and gets an exit code."""

  serving: Callable[[Execution], contextlib.AbstractContextManager[None]]
  is_trial = False

  def complete(self, execution: Execution, text: str) -> int:
    logs.tell('complete', text)
    return report.EXIT_CODES[report.OK]

  def train(self, runtime: Runtime, execution: Execution) -> int:
    run, _, folder, *_ = execution
    with self.serving(execution):
      try:
        status, _, _, plan = runtime.train(execution)
      except runtime.failures as error:
        logs.tell(logs.FAILED, str(error))
        status, plan = report.FAILED, None
      try:
        return report.close_books(
          folder, status, plan, run.island_count, runtime.has_syncer, 'optional'
        )
      except OSError as e:
        fix = f'make room, then: python -m diloco_jax report --workdir={folder}'
        where, got = f'the summary of {folder}', e.strerror or str(e)
        raise UserError([Problem(where, got, 'room for it', fix)]) from e
