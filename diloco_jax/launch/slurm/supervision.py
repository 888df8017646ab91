"""What the syncer's job does: it supervises the run, and then hands it over.

Each such job queues its own successor first, so the run goes on however the job
ends. The successor adopts the islands' jobs, whether they run or still wait.
"""

from collections.abc import Callable
import contextlib
import functools
import os
import pathlib
import re
import signal
import tempfile
import time
import types

from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import UserError
from diloco_jax.host.fs import disk
from diloco_jax.launch.slurm import jobs
from diloco_jax.launch.slurm import requests
from diloco_jax.launch.slurm import succession
from diloco_jax.roles import process
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.directory import report
from diloco_jax.runtimes.processes import hosts
from diloco_jax.runtimes.processes import processes
from diloco_jax.runtimes.processes import runtime
from diloco_jax.status import serving
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.process_table import EXIT_PREEMPTED

# Slurm names the limit, as in QOSMaxSubmitJobPerUserLimit.
_SUBMIT_LIMIT = re.compile(r'Submit\w*Limit')


def cancel_others(queue: jobs.Queue) -> None:
  """Cancels every job of the run but this one. Raises SlurmError."""
  own = os.environ.get('SLURM_JOB_ID')
  # A successor goes first, because it would start when its predecessor ends.
  listed = sorted(queue.jobs(), key=lambda x: x.state != jobs.PENDING)
  if numbers := [str(x.number) for x in listed if str(x.number) != own]:
    jobs.call('scancel', '--quiet', *numbers)


def _queue_successor(
  queue: jobs.Queue, request: Callable[[], jobs.Request]
) -> bool:
  """Returns whether a successor waits. The job's script has usually queued it."""
  try:
    waiting = [(x.role, x.state) for x in queue.jobs()]
    if (requests.SYNCER, jobs.PENDING) not in waiting:
      queue.submit(request())
  except (jobs.SlurmError, OSError) as e:
    logs.tell(logs.WARNING, f'no job will follow this one yet: {e}')
    return False
  return True


def _forgive(queue: jobs.Queue, first: jobs.Request) -> None:
  """Replaces the successor with a first attempt. Raises SlurmError, OSError."""
  waiting = [
    str(x.number)
    for x in queue.jobs()
    if (x.role, x.state) == (requests.SYNCER, jobs.PENDING)
  ]
  try:
    queue.submit(first)
  except jobs.SlurmError as error:
    if not waiting or not _SUBMIT_LIMIT.search(str(error)):
      raise
    # There is no room for both, so the run briefly has no successor.
    jobs.call('scancel', '--quiet', *waiting)
    queue.submit(first)
  else:
    if waiting:
      jobs.call('scancel', '--quiet', *waiting)


def _has_storage(workdir: pathlib.Path) -> bool:
  """Returns whether the run directory can be written."""
  try:
    with tempfile.TemporaryFile(dir=workdir) as file:
      file.write(bytes(runtime.ROOM_BYTES))
      file.flush()
      os.fsync(file.fileno())
  except OSError:
    return False
  return True


def supervise(
  run: RunConfig,
  workdir: pathlib.Path,
  queue: jobs.Queue,
  cluster: hosts.Hosts,
  successor: jobs.Request,
) -> int:
  """Runs `train` on the cluster until the run or this job ends."""
  command = functools.partial(
    _supervise, run, workdir, queue, cluster, successor
  )
  return serving.monitored(run.metrics, workdir, command)


def _supervise(
  run: RunConfig,
  workdir: pathlib.Path,
  queue: jobs.Queue,
  cluster: hosts.Hosts,
  successor: jobs.Request,
) -> int:
  signals = process.received

  def on_signal(number: int, frame: types.FrameType | None) -> None:
    del frame
    signals.append(number)
    if len(signals) == 1:  # Slurm repeats its warning at the time limit.
      raise KeyboardInterrupt

  signal.signal(signal.SIGTERM, on_signal)
  signal.signal(signal.SIGINT, on_signal)
  restart, count = run.launch.restart, succession.attempt()
  job = functools.partial(succession.chained, successor, queue, restart)
  has_successor = may_pass = False

  def forgive() -> None:
    nonlocal count, has_successor
    count = 0
    has_successor = False  # After a failure, the end of the job checks again.
    _forgive(queue, job(1))
    has_successor = True

  try:
    if 0 < restart.tries_max < count:
      text = f'{count - 1} jobs of the syncer in a row ended early; giving up'
      logs.tell(logs.FAILED, text)
      return report.EXIT_CODES[report.FAILED]
    has_successor = _queue_successor(queue, lambda: job(count + 1))
    _wait_for_predecessor(workdir)
    has_survivors = _has_survivors(queue)
    started = RunDir(workdir).started
    origin = started.read_text('utf-8') if has_survivors else ''

    def make(own: RunConfig, task: Task) -> runtime.TrainingRun:
      if origin:  # The islands that still run keep their clocks.
        disk.write_atomic(started, origin)
      return _Run(own, task, workdir, cluster, forgive)

    code = runtime.train_on(run, workdir, cluster, make)
    may_pass = bool(code) and not signals and not _has_storage(workdir)
  except KeyboardInterrupt:
    code = report.EXIT_CODES[report.INTERRUPTED]
  except Exception as e:
    # The successor tries again, unless a setting is wrong.
    is_refusal = isinstance(e, UserError) and not isinstance(
      e.__cause__, OSError
    )
    may_pass = not signals and not (is_refusal and _has_storage(workdir))
    raise
  finally:
    if signals[:1] != [signal.SIGTERM] and not may_pass:
      with contextlib.suppress(jobs.SlurmError):
        cancel_others(queue)
    elif not has_successor:
      _queue_successor(queue, lambda: job(count + 1))
  return EXIT_PREEMPTED if code and signals[:1] == [signal.SIGTERM] else code


def _wait_for_predecessor(workdir: pathlib.Path) -> None:
  """Slurm starts a successor while the job before it still saves its state."""
  for path in (RunDir(workdir).lock, RunDir(workdir).presence):
    with contextlib.suppress(FileNotFoundError), path.open('r+b') as file:
      if not disk.lock_if_possible(file.fileno(), wait=False):
        logs.tell('waiting', f'waiting for the previous job to release {path}')
        disk.lock_if_possible(file.fileno())


def _has_survivors(queue: jobs.Queue) -> bool:
  try:
    listed = queue.jobs()
  except jobs.SlurmError:
    return False
  return any(
    x.role != requests.SYNCER and x.state == jobs.RUNNING for x in listed
  )


class _Run(runtime.TrainingRun):
  """A run whose islands go on when its launcher gets SIGTERM."""

  def __init__(
    self,
    run: RunConfig,
    task: Task,
    workdir: pathlib.Path,
    cluster: hosts.Hosts,
    forgive: Callable[[], None],
  ):
    super().__init__(run, task, workdir, cluster)
    self._forgive = forgive
    self._has_warned = False
    self._forgiven_at = time.monotonic() + run.launch.restart.forgive_s

  def _look(self) -> None:
    super()._look()
    if time.monotonic() > self._forgiven_at:
      self._forgiven_at = time.monotonic() + jobs.COMMAND_TIMEOUT_S
      try:
        self._forgive()
        self._forgiven_at = float('inf')
      except (jobs.SlurmError, OSError) as error:
        if not self._has_warned:
          text = f'the count of early ends cannot be reset yet: {error}'
          logs.tell(logs.WARNING, text)
        self._has_warned = True

  def _interrupt(self) -> str:
    if process.received[:1] != [signal.SIGTERM]:
      return super()._interrupt()
    self._progress.note('this job ends; the next one will resume the syncer')
    self._processes.leave_running(processes.ISLAND)
    self._supervisor.stop_syncers(signal.SIGTERM)
    return report.INTERRUPTED
