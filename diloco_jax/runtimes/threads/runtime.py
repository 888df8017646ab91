"""A run whose syncer and islands are threads of this process.

For notebooks and tests: the same roles over the in-process transport. Each
island has its own part of the devices where there are enough, else they share
one. Nobody can be killed here; an island is stopped at its next boundary.
"""

from collections.abc import Callable, Iterator
import contextlib
import dataclasses
import os
import pathlib
import secrets
import sys
import threading
import time
from typing import TYPE_CHECKING, Any

import jax

from diloco_jax.config import overrides
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import inherited
from diloco_jax.protocol.island import state as island_state
from diloco_jax.pytrees import PyTree
from diloco_jax.roles import evaluator as evaluator_role
from diloco_jax.roles import island as island_role
from diloco_jax.roles.syncer import Syncer
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.runs import monitoring
from diloco_jax.runs.assembly import shards
from diloco_jax.runs.directory import discovery
from diloco_jax.runs.directory import prepare
from diloco_jax.runs.directory import report
from diloco_jax.runs.identity.streams import Streams
from diloco_jax.runtimes import execution as execution_lib
from diloco_jax.runtimes.execution import Ending
from diloco_jax.runtimes.execution import Execution
from diloco_jax.storage import parameters
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.process_table import EXIT_OK
from diloco_jax.telemetry.process_table import ProcessTable
from diloco_jax.transport import base as transport
from diloco_jax.transport import inprocess
from diloco_jax.transport.several import Several

if TYPE_CHECKING:
  from diloco_jax.telemetry.display.progress import Progress

JOIN_TIMEOUT_S = 60.0
LOOK_EVERY_S = 0.2
PROGRESS_EVERY_S = 1.0  # Drawing competes with the islands for the GIL.
SWITCH_S = 0.0005  # between Python threads; the default is ten times that


class DesertedError(RuntimeError):
  """Every island of a run was given up."""


def _join(threads: list[threading.Thread]) -> None:
  for thread in threads:
    # A thread whose `start` was interrupted may begin while another is awaited.
    if thread.is_alive():
      thread.join(JOIN_TIMEOUT_S)


class ThreadRun:
  """One run in threads."""

  def __init__(
    self,
    run: RunConfig,
    task: Any,
    workdir: pathlib.Path,
    *,
    evaluate: bool = True,
    run_id: str = '',
    progress: 'Progress | None' = None,
  ):
    self._run = run
    self._progress = progress
    self._run_id = run_id
    self._task = task
    self._workdir = workdir
    self._evaluate = evaluate
    self._has_evaluator = evaluate and not assembly.evaluates_on_island(
      run, task
    )
    self._clock = discovery.clock(workdir)
    self._hubs = [
      inprocess.Hub(token=secrets.token_urlsafe(16))
      for _ in range(run.sync.shards)
    ]
    self._failures: list[BaseException] = []
    self._leave: dict[int, str] = {}
    self._given_up: set[int] = set()  # islands
    # Islands compile the same programs. JAX's cache on disk shows an entry
    # that is still being written, so they compile one after the other; all
    # but the first then find everything there.
    self._compiling = threading.Lock()
    self._streams = Streams(workdir)
    shapes = assembly.param_shapes(task, run.seed)
    self._planned = assembly.layout(run, shapes)
    self.syncers = [
      Syncer(
        self._planned,
        task,
        workdir=workdir,
        endpoint=hub.server(),
        clock=self._clock,
        tensorboard=run.metrics.tensorboard,
        run_id=run_id,
        shard=shard,
        # A progress display prints the warnings itself.
        on_line=None if shard or progress else logs.decide_warnings,
      )
      for shard, hub in enumerate(self._hubs)
    ]
    self.syncer = self.syncers[0]  # of several, the coordinator
    for syncer in self.syncers:
      syncer.keep_on_host()
    self._parts = assembly.device_parts(run.island_count)
    self._threads: list[threading.Thread] = []
    self.outcomes: dict[int, island_role.Outcome] = {}

  # What a run can be told from another thread.

  @property
  def global_step(self) -> int:
    return self.syncer.state.global_step

  @property
  def is_over(self) -> bool:
    return not any(x.is_alive() for x in self._threads)

  def wait_for_step(self, step: int) -> bool:
    """Until so many global steps are made; False: the run ended before."""
    while self.global_step < step:
      if self.is_over:
        return False
      self._threads[0].join(LOOK_EVERY_S)
    return True

  def stop_island(self, index: int, reason: str = 'killed') -> None:
    """Make an island leave at its next boundary."""
    self._leave[index] = reason

  def start_island(self, index: int) -> None:
    """Start an island that has left: it comes back as a new incarnation."""
    self._leave.pop(index, None)
    thread = self._thread(self._island, index)
    self._threads.append(thread)
    thread.start()

  def _thread(self, work: Any, *args: Any) -> threading.Thread:
    return threading.Thread(
      target=inherited.bound(self._guard), args=(work, *args)
    )

  def train(self, during: Callable[['ThreadRun'], None] | None = None) -> None:
    """Until the run is over.

    Args:
      during: called on a thread of its own when the run has begun; it may stop
        and start islands.

    Raises:
      DesertedError: no island can go on.
      Exception: of the first participant that failed.
    """
    table = ProcessTable(RunDir(self._workdir).processes, self._clock.now)
    count = self._run.island_count
    self._threads = [self._thread(x.run) for x in self.syncers]
    for index in range(count):
      self._threads.append(self._thread(self._island, index))
      table.start('island', index, 1, os.getpid())
    table.start('syncer', 0, 1, os.getpid())
    evaluation = None
    if self._has_evaluator:
      evaluation = evaluator_role.open_evaluation(
        self._run, self._task, self._workdir, self._endpoint(), beside=True
      )
    try:
      for thread in self._threads:
        thread.start()
      if evaluation is not None:
        evaluation.begin()
      if during is not None:
        self._thread(during, self).start()
      next_poll = 0.0
      while not self.is_over:
        # Python takes a thread for dead if Ctrl-C interrupts its `join`.
        time.sleep(LOOK_EVERY_S / 4)
        if self._progress is not None and time.monotonic() >= next_poll:
          self._progress.poll()
          next_poll = time.monotonic() + PROGRESS_EVERY_S
        if self._failures:
          break
        if not any(x.is_alive() for x in self._threads[: len(self.syncers)]):
          # Who comes in only now finds no syncer to say that it is over.
          self._leave |= dict.fromkeys(range(count), 'finished')
    except KeyboardInterrupt:
      logs.tell('stopping', 'stopping once the islands can leave')
      self._stop_syncers('interrupted')
      _join(self._threads[: len(self.syncers)])
      # Who is still compiling finds no syncer to say that it is over.
      self._leave |= dict.fromkeys(range(count), 'stopped')
      _join(self._threads)
      with contextlib.suppress(FileNotFoundError):
        shards.gather(self._run, self._task, self._workdir)
      if evaluation is not None:
        evaluation.close()
      raise
    finally:
      if self._failures:
        self._end()
        if evaluation is not None:
          evaluation.close()
      for _ in range(count + 1):
        table.end(os.getpid(), EXIT_OK)
    if self._failures:
      raise self._failures[0]
    shards.gather(self._run, self._task, self._workdir)
    if evaluation is not None:
      try:
        evaluation.finish(self.final_parameters())
      except Exception as error:
        # The model is trained and saved; only its figure is missing.
        evaluator_role.warn_of_failure(error.__cause__ or error)

  def final_parameters(self) -> Any:
    """Θ as a whole, after `train` has returned."""
    if len(self.syncers) == 1:
      return self.syncer.final_parameters()
    shapes = assembly.param_shapes(self._task, self._run.seed)
    return jax.device_get(parameters.load(RunDir(self._workdir).model, shapes))

  def _stop_syncers(self, reason: str) -> None:
    for syncer in self.syncers:
      syncer.stop(reason)

  def _endpoint(self) -> transport.Endpoint:
    """A new one to the syncer, or to all its shards."""
    endpoints = [hub.connect(hub.token) for hub in self._hubs]
    return endpoints[0] if len(endpoints) == 1 else Several(endpoints)

  def _end(self) -> None:
    """After a failure: nobody may still write when the folder is removed."""
    self._leave |= dict.fromkeys(range(self._run.island_count), 'failed')
    self._stop_syncers('failed')
    _join(self._threads)

  def _guard(self, work: Any, *args: Any) -> None:
    try:
      work(*args)
    except BaseException as error:
      self._failures.append(error)

  def _island(self, index: int) -> None:
    """An island, again and again where its loss is not finite."""
    outcome = self.outcomes[index] = island_role.run_with_restarts(
      self._context(index), lambda: self._context(index)
    )
    if outcome.given_up_after:
      self._given_up.add(index)
      if len(self._given_up) == self._run.island_count:
        raise DesertedError(
          f'no island is left: island {index} will not be restarted after '
          f'{outcome.given_up_after} consecutive failures; its loss or its '
          'parameters are not finite'
        )

  def _context(self, index: int) -> island_role.Context:
    run = overrides.of_island(self._run, index)
    with self._compiling:  # Islands may tokenize the same corpus.
      task = assembly.own_task(run, assembly.with_workers(run, self._task))
    return island_role.Context(
      run=run,
      task=task,
      index=index,
      workdir=self._workdir,
      endpoint=self._endpoint(),
      clock=self._clock,
      run_id=self._run_id,
      should_leave=lambda: self._leave.get(index, ''),
      devices=self._parts[index],
      compiling=self._compiling,
      may_evaluate=self._evaluate,
      streams=self._streams,
    )


@dataclasses.dataclass
class Threads(execution_lib.Runtime):
  """The runtime of a `ThreadRun`."""

  evaluate: bool = True
  during: Callable[[ThreadRun], None] | None = None

  name = 'threads'
  failures = (DesertedError,)

  def open(
    self,
    run: RunConfig,
    task: Task | None,
    folder: pathlib.Path,
    params: PyTree,
  ) -> prepare.Prepared:
    if run.chaos:
      fix = "pass runtime='virtual', or use diloco-jax train"
      raise UserError([Problem('chaos', run.chaos, 'none with threads', fix)])
    return super().open(run, task, folder, params)

  def train(self, execution: Execution) -> Ending:
    run, task, folder, *_ = execution
    progress = None
    if execution.is_command:
      _, progress = monitoring.follow(run, folder)
    try:
      with short_switches(), contextlib.ExitStack() as stack:
        threads = ThreadRun(
          run,
          task,
          folder,
          evaluate=self.evaluate,
          run_id=prepare.run_id(folder),
          progress=progress,
        )
        for syncer in threads.syncers:
          stack.callback(syncer.close)
        if progress is not None:
          progress.start()
          stack.callback(progress.stop)
        threads.train(self.during)
    except KeyboardInterrupt:
      if not execution.is_command:
        raise
      return Ending(report.INTERRUPTED)
    if execution.is_command:
      return Ending(report.OK)
    outcomes = threads.outcomes.values()
    own = [x.params for x in outcomes if x.reason != island_state.UNHEALTHY]
    final = assembly.with_frozen(run, task, folder, threads.final_parameters())
    return Ending(report.OK, final, own)


@contextlib.contextmanager
def short_switches() -> Iterator[None]:
  """Threads of the exchange may not keep a training thread waiting."""
  interval = sys.getswitchinterval()
  sys.setswitchinterval(SWITCH_S)
  try:
    yield
  finally:
    sys.setswitchinterval(interval)
