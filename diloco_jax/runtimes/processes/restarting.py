"""Runs the `island` command in a child process, and restarts it if it crashes or stalls.

The two exchange lines of JSON over a socket. The child reports changes of a `_Record`,
which its successor inherits, and sends heartbeats. It ends at once when the socket
closes, so killing the command kills the island.
"""

import contextlib
import dataclasses
import json
import math
import os
import signal
import socket
import subprocess
import sys
import threading
import time

from diloco_jax.config.schema import RestartOptions
from diloco_jax.config.schema import RunConfig
from diloco_jax.roles import backoff
from diloco_jax.runtimes.processes import supervision
from diloco_jax.telemetry import logs
from diloco_jax.telemetry import process_table

# If this is set, the exit code tells a scheduler whether to rent another machine.
MANAGED_JOB = 'DILOCO_JAX_MANAGED_JOB'
_VARIABLE = 'DILOCO_JAX_SUPERVISOR'  # It holds the child's end of the socket.
_STOPPING = (signal.SIGTERM, signal.SIGINT)
_POLL_S = 0.1
PAUSE_S = 1.0  # After a longer pause, this process was suspended too.


@dataclasses.dataclass(frozen=True, kw_only=True)
class _Record:
  """What the supervisor knows about its child.

  Attributes:
    access: The credential as JSON. Its file may be a pipe, which is empty by now.
    lost_at: Since when there is no contact with the syncer, on the monotonic clock.
    stall_count: How many children were killed because they had stalled.
    has_stepped: Whether this child has trained.
    is_dismissed: Whether the run has no more use for the island.
  """

  access: str = ''
  lost_at: float | None = None
  stall_count: int = 0
  has_stepped: bool = False
  is_dismissed: bool = False


class _Supervisor:
  """The child's view of its parent. Without one, it does nothing.

  Attributes:
    inherited: What earlier children have reported.
  """

  def __init__(self) -> None:
    self.inherited = _Record()
    self._socket: socket.socket | None = None
    self._sending = threading.Lock()
    self._has_stepped = False

  def attach(self) -> bool:
    """Returns whether this process is a child, and then ties it to its parent."""
    if descriptor := os.environ.pop(_VARIABLE, ''):
      self._socket = own = socket.socket(fileno=int(descriptor))
      with own.makefile('rb') as lines:
        self.inherited = _Record(**json.loads(lines.readline() or '{}'))

      def watch() -> None:
        with contextlib.suppress(OSError):
          own.recv(1)
        os.kill(os.getpid(), signal.SIGKILL)

      threading.Thread(target=watch, name='supervisor', daemon=True).start()
    return bool(descriptor)

  def _send(self, **fields: object) -> None:
    if self._socket is not None:
      with self._sending:
        self._socket.sendall(f'{json.dumps(fields)}\n'.encode())

  def on_access(self, access: str) -> None:
    self._send(access=access)

  def on_config(self, run: RunConfig) -> None:
    if run.mesh.processes == 1:  # Several must be restarted together.
      self._send(options=dataclasses.asdict(run.launch.restart))

  def on_step(self) -> None:
    if not self._has_stepped:
      self._has_stepped = True
      self._send(has_stepped=True)

  def on_dismissed(self) -> None:
    self._send(is_dismissed=True)

  def heartbeat(self, time_left_s: float, lost_at: float | None) -> None:
    """Asks to be killed unless another heartbeat comes within `time_left_s`."""
    self._send(time_left_s=time_left_s, lost_at=lost_at)


supervisor = _Supervisor()


def _is_crash(code: int) -> bool:
  """Any other exit code is deliberate, and a restart would end in the same way."""
  return code == 1 or (code < 0 and -code not in _STOPPING)


class _Island:
  """One child after another. It is a `supervision.Supervised`."""

  over = has_lost_a_syncer = False  # Only the child knows about the syncer.

  def __init__(self) -> None:
    self.code = 0
    self._child: subprocess.Popen[bytes] | None = None
    self._due_s: float | None = time.monotonic()
    self._options: RestartOptions | None = None
    self._restarts: backoff.Restarts | None = None
    self._record = _Record()
    self._unread = b''
    self._stalls_at = math.inf
    self._has_stalled = False
    self._checked_at = time.monotonic()
    self._is_stopped = False

  @property
  def has_islands(self) -> bool:
    is_due = self._due_s is not None and not self._is_stopped
    return is_due or self._child is not None

  @property
  def job_code(self) -> int:
    """The exit code of a managed job, which is 0 only if it should not recover."""
    if self._record.is_dismissed:
      return 0
    if self._is_stopped or not self.code:
      return process_table.EXIT_PREEMPTED
    return self.code

  def on_signal(self, number: int, frame: object) -> None:
    self._is_stopped = True
    if self._child is not None:
      self._child.send_signal(number)

  def _start(self) -> None:
    self._socket, theirs = socket.socketpair()
    with theirs:
      theirs.set_inheritable(True)
      self._child = subprocess.Popen(
        [sys.executable, *sys.orig_argv[1:]],
        env=os.environ | {_VARIABLE: str(theirs.fileno())},
        close_fds=False,  # A flag may name a descriptor, as in /dev/fd/3.
      )
    stall_count = self._record.stall_count + self._has_stalled
    self._record = dataclasses.replace(
      self._record, has_stepped=False, stall_count=stall_count
    )
    line = json.dumps(dataclasses.asdict(self._record))
    with contextlib.suppress(ConnectionError):  # The child has ended already.
      self._socket.sendall(f'{line}\n'.encode())
    self._socket.setblocking(False)
    self._unread = b''
    self._due_s = None
    self._stalls_at = math.inf
    self._has_stalled = False
    if self._is_stopped:  # The signal came before there was a child to get it.
      self._child.terminate()

  def _listen(self) -> None:
    with contextlib.suppress(BlockingIOError, ConnectionError):
      while received := self._socket.recv(1 << 16):
        self._unread += received
    *lines, self._unread = self._unread.split(b'\n')
    for fields in map(json.loads, lines):
      if (options := fields.pop('options', None)) and self._options is None:
        self._options = RestartOptions(**options)
        self._restarts = backoff.Restarts(self._options)
      if 'time_left_s' in fields:
        self._stalls_at = time.monotonic() + fields.pop('time_left_s')
      self._record = dataclasses.replace(self._record, **fields)
    if self._record.has_stepped and self._restarts is not None:
      self._restarts.works(time.monotonic())

  def _is_stalled(self) -> bool:
    now = time.monotonic()
    if now - self._checked_at > PAUSE_S:
      self._stalls_at += now - self._checked_at
    self._checked_at = now
    is_enabled = self._options is not None and self._options.enabled
    return is_enabled and now > self._stalls_at

  def _on_ended(self, code: int) -> None:
    self._socket.close()
    self._child = None
    self.code = code if code >= 0 else 128 - code
    if self._is_stopped or self._restarts is None or not _is_crash(code):
      return
    deaths, due_s = self._restarts.died(time.monotonic())
    self._restarts.started()
    self._due_s = None if self._record.is_dismissed else due_s
    then = 'it is not restarted'
    if self._due_s is not None:
      then = f'it restarts in {self._due_s - time.monotonic():.1f} s'
    what = 'stalled and was killed' if self._has_stalled else 'crashed'
    logs.tell(
      logs.WARNING,
      f'the island has {what} (exit {process_table.exit_text(code)}, crash'
      f' {deaths} in a row); {then}',
    )

  def attend(self) -> None:
    if self._child is not None:
      code = self._child.poll()
      self._listen()
      if code is not None:
        self._on_ended(code)
      elif self._is_stalled():
        self._has_stalled = True
        self._child.kill()
    elif self.has_islands and time.monotonic() >= (self._due_s or 0):
      self._start()

  def wait(self) -> None:
    time.sleep(_POLL_S)


def supervise_command() -> int:
  """Runs this process's command line until it ends, and returns its exit code."""
  island = _Island()
  for number in _STOPPING:
    signal.signal(number, island.on_signal)
  supervision.supervise(island)
  return island.job_code if os.environ.get(MANAGED_JOB) else island.code
