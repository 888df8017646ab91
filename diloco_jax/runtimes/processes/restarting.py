"""Runs the `island` command in a child process, and restarts it after a crash.

The two share a socket. The child sends the run's restart settings through it, and an
empty line after its first step. It ends at once when the socket closes, so killing the
command kills the island.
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

# It holds the child's end of the socket, and how long that child waits for a syncer.
_VARIABLE = 'DILOCO_JAX_SUPERVISOR'
RESTARTED_WAIT_S = 300.0  # The run may have ended during the crash.
_STOPPING = (signal.SIGTERM, signal.SIGINT)
_POLL_S = 0.1


class _Supervisor:
  """The child's view of its parent. Without one, it does nothing."""

  def __init__(self) -> None:
    self._socket: socket.socket | None = None
    self._has_stepped = False
    self.wait_s = math.inf  # For the first connection to the syncer.

  def attach(self) -> bool:
    """Returns whether this process is a child, and then ties it to its parent."""
    if given := os.environ.pop(_VARIABLE, ''):
      descriptor, wait_s = given.split()
      self.wait_s = float(wait_s)
      self._socket = own = socket.socket(fileno=int(descriptor))

      def watch() -> None:
        with contextlib.suppress(OSError):
          own.recv(1)
        os.kill(os.getpid(), signal.SIGKILL)

      threading.Thread(target=watch, name='supervisor', daemon=True).start()
    return bool(given)

  def _send(self, line: str) -> None:
    if self._socket is not None:
      self._socket.sendall(f'{line}\n'.encode())

  def on_config(self, run: RunConfig) -> None:
    self.wait_s = math.inf
    if run.mesh.processes == 1:  # Several must be restarted together.
      self._send(json.dumps(dataclasses.asdict(run.launch.restart)))

  def on_step(self) -> None:
    if not self._has_stepped:
      self._has_stepped = True
      self._send('')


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
    self._restarts: backoff.Restarts | None = None
    self._is_stopped = False

  @property
  def has_islands(self) -> bool:
    is_due = self._due_s is not None and not self._is_stopped
    return is_due or self._child is not None

  def on_signal(self, number: int, frame: object) -> None:
    self._is_stopped = True
    if self._child is not None:
      self._child.send_signal(number)

  def _start(self) -> None:
    self._socket, theirs = socket.socketpair()
    self._socket.setblocking(False)
    wait_s = math.inf if self._restarts is None else RESTARTED_WAIT_S
    with theirs:
      theirs.set_inheritable(True)
      self._child = subprocess.Popen(
        [sys.executable, *sys.orig_argv[1:]],
        env=os.environ | {_VARIABLE: f'{theirs.fileno()} {wait_s}'},
        close_fds=False,  # A flag may name a descriptor, as in /dev/fd/3.
      )
    self._due_s = None
    if self._is_stopped:  # The signal came before there was a child to get it.
      self._child.terminate()

  def _listen(self) -> None:
    with contextlib.suppress(BlockingIOError):
      for line in self._socket.recv(1 << 16).splitlines():
        if line and self._restarts is None:
          self._restarts = backoff.Restarts(RestartOptions(**json.loads(line)))
        elif not line and self._restarts is not None:
          self._restarts.works(time.monotonic())

  def _on_ended(self, code: int) -> None:
    self._socket.close()
    self._child, self.code = None, code if code >= 0 else 128 - code
    if self._is_stopped or self._restarts is None or not _is_crash(code):
      return
    deaths, self._due_s = self._restarts.died(time.monotonic())
    self._restarts.started()
    then = 'it is not restarted'
    if self._due_s is not None:
      then = f'it restarts in {self._due_s - time.monotonic():.1f} s'
    logs.tell(
      logs.WARNING,
      f'the island has crashed (exit {process_table.exit_text(code)}, crash'
      f' {deaths} in a row); {then}',
    )

  def attend(self) -> None:
    if self._child is not None:
      code = self._child.poll()
      self._listen()
      if code is not None:
        self._on_ended(code)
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
  return island.code
