"""The Slurm jobs of one run, through `sbatch`, `squeue` and `scancel`."""

from collections.abc import Callable
import contextlib
import hashlib
import os
import pathlib
import re
import signal
import subprocess
import time
from typing import NamedTuple

from diloco_jax.errors import UserError
from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry.process_table import EXIT_HOST_LOST

LIST_EVERY_S = (
  10.0  # Administrators ask users not to poll the controller often.
)
COMMAND_TIMEOUT_S = 120.0
END_TIMEOUT_S = 90.0  # For a killed job to leave the queue.
RUNNING, PENDING, COMPLETING = 'RUNNING', 'PENDING', 'COMPLETING'
_NEVER_STARTS = re.compile(r'Partition(Config|\w+Limit)|BadConstraints')
# A job would inherit these from the job that submits it. The others would
# filter the list of jobs.
_NOT_PASSED = re.compile(
  r'SLURM_(?!CONF|JWT|CLUSTERS$).*|(SLURMD|SRUN|SQUEUE|SCANCEL|SINFO)_.*'
  r'|CUDA_VISIBLE_DEVICES'
)


class SlurmError(Exception):
  """A command of Slurm is missing or has failed."""


class Request(NamedTuple):
  """A job to submit."""

  role: str  # Such as syncer or island_0.
  options: tuple[str, ...]  # Of sbatch.
  script: str


class Listed(NamedTuple):
  """A job in the queue."""

  number: int
  role: str
  state: str
  reason: str  # Why it waits, or its nodes.


def call(*words: str, stdin: str = '') -> str:
  """Runs a command of Slurm and returns its output. Raises SlurmError."""
  kept = {k: x for k, x in os.environ.items() if not _NOT_PASSED.fullmatch(k)}
  try:
    done = subprocess.run(
      words, input=stdin, env=kept, capture_output=True, text=True,
      errors='replace', timeout=COMMAND_TIMEOUT_S, check=False,
    )  # fmt: skip
  except (OSError, subprocess.TimeoutExpired) as e:
    raise SlurmError(f'{words[0]} cannot be run: {e}') from e
  if done.returncode:
    raise SlurmError(done.stderr.strip() or f'{words[0]} has failed')
  return done.stdout


def literal(path: pathlib.Path) -> str:
  """Escapes a path for Slurm's file name patterns."""
  return str(path).replace('%', '%%')


class Queue:
  """Finds a run's jobs by their names, which derive from its directory."""

  def __init__(self, workdir: pathlib.Path):
    self.folder = RunDir(workdir).slurm
    digest = hashlib.sha256(os.fsencode(workdir.resolve())).hexdigest()[:8]
    self._prefix = f'diloco-{digest}-'
    self._listed: list[Listed] = []
    self._listed_at = -LIST_EVERY_S

  def select_cluster(self, name: str = '', *, records: bool = False) -> None:
    """Directs all commands of Slurm to a cluster, by default the run's last."""
    path = self.folder / 'cluster'
    name = name or (path.read_text('utf-8') if path.exists() else '')
    if name := name or os.environ.get('SLURM_CLUSTERS', ''):
      os.environ['SLURM_CLUSTERS'] = name
      if records:
        self.folder.mkdir(parents=True, exist_ok=True)
        path.write_text(name, 'utf-8')

  def command(self, request: Request) -> list[str]:
    """Returns the command that submits a script from its standard input."""
    return [
      'sbatch', '--parsable', f'--job-name={self._prefix}{request.role}',
      f'--output={literal(self.folder)}/{request.role}.log',
      '--open-mode=append', '--no-requeue', *request.options,
    ]  # fmt: skip

  def check(self, request: Request) -> None:
    """Raises SlurmError if Slurm would refuse the job."""
    try:
      call(*self.command(request), '--test-only', stdin=request.script)
    except SlurmError as e:
      if 'not available' not in str(e):
        raise
      # The test also fails while all nodes are drained, when a job would wait.
      # Slurm accepts any held job, so this is a real one that does nothing.
      probe = Request('probe', request.options, '#!/bin/sh\ntrue\n')
      number = str(self.submit(probe))
      try:
        reason = call('squeue', '--noheader', '--format=%r', f'--jobs={number}')
      finally:
        call('scancel', '--quiet', number)
      if _NEVER_STARTS.match(reason):
        raise

  def submit(self, request: Request) -> int:
    """Returns the number of the new job. Raises SlurmError."""
    self.folder.mkdir(parents=True, exist_ok=True)
    answer = call(*self.command(request), stdin=request.script)
    match = re.search(r'^([0-9]+)(;.*)?$', answer, re.MULTILINE)
    if match is None:
      raise SlurmError(f'sbatch printed no job number: {answer!r}')
    self._listed.append(Listed(int(match[1]), request.role, PENDING, ''))
    return int(match[1])

  def jobs(self) -> list[Listed]:
    """Asks Slurm for the run's jobs. Raises SlurmError."""
    self._listed_at = time.monotonic()
    text = call(
      'squeue', '--noheader', '--all', f'--user={os.getuid()}',
      '--format=%i|%j|%T|%R',
    )  # fmt: skip
    rows = (x.split('|', 3) for x in text.splitlines())
    self._listed = [
      Listed(int(x[0]), x[1].removeprefix(self._prefix), x[2], x[3])
      for x in rows
      if len(x) == 4 and x[1].startswith(self._prefix)
    ]
    return list(self._listed)

  def state(self, number: int) -> str:
    """Returns a job's recent state, or '' if it has left the queue.

    If Slurm does not answer, the previous state stands.
    """
    if time.monotonic() - self._listed_at >= LIST_EVERY_S:
      with contextlib.suppress(SlurmError):
        self.jobs()
    return next((x.state for x in self._listed if x.number == number), '')

  def exit_file(self, number: int | str) -> pathlib.Path:
    """Returns where a job writes its exit code; `sacct` may be unavailable."""
    return self.folder / f'{number}.exit'


class Job:
  """A job with the methods of `subprocess.Popen` that the supervisor uses."""

  def __init__(
    self,
    queue: Queue,
    number: int,
    is_adopted: bool = False,
    blames_node: Callable[[], bool] = bool,
  ):
    self._blames_node = blames_node
    self._queue = queue
    self.is_adopted = is_adopted
    self.pid = number
    self._code: int | None = None
    self._is_killed = False

  @property
  def is_queued(self) -> bool:
    """Whether it waits for its nodes, or has been suspended."""
    return self._queue.state(self.pid) not in (RUNNING, COMPLETING, '')

  def poll(self) -> int | None:
    """Returns the exit code, or None while the job is queued or runs."""
    if self._code is None:
      has_left = not self._queue.state(self.pid)
      try:
        if has_left:  # Opening a folder makes NFS forget its failed lookups.
          os.listdir(self._queue.folder)
        self._code = int(self._queue.exit_file(self.pid).read_text('ascii'))
        if self._code == UserError.EXIT_CODE and self._blames_node():
          self._code = EXIT_HOST_LOST
      except (OSError, ValueError):
        if has_left:
          self._code = -signal.SIGKILL if self._is_killed else EXIT_HOST_LOST
    return self._code

  def wait(self) -> int:
    """Waits for a killed job. One on a dead node may stay listed for long."""
    deadline = time.monotonic() + END_TIMEOUT_S
    while self.poll() is None and time.monotonic() < deadline:
      time.sleep(0.2)
    if self._code is None:
      self._code = -signal.SIGKILL
    return self._code

  def send_signal(self, number: int) -> None:
    """Ends the job. Slurm sends SIGTERM first, unless this is SIGKILL."""
    self._is_killed = number == signal.SIGKILL
    was_queued = self.is_queued
    with contextlib.suppress(SlurmError):  # It may have ended already.
      call('scancel', *['--signal=KILL'] * self._is_killed, str(self.pid))
      if was_queued:
        self._code = -number
