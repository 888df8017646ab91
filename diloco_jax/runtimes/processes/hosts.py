"""Where the processes of a run are started: on this machine, or elsewhere."""

from collections.abc import Callable, Mapping
import os
import pathlib
import subprocess
import sys
import types
from typing import Any, NamedTuple

from diloco_jax.host import accelerators
from diloco_jax.host import sockets

LOOPBACK = '127.0.0.1'
Tell = Callable[[str], None]  # a line, to the user


class Order(NamedTuple):
  """A process that is to be started."""

  role: str
  index: int
  rank: int  # among the processes of its island
  words: tuple[str, ...]  # after `python -m diloco_jax.launch.role`
  log: pathlib.Path
  environment: dict[str, str]  # where the host has no such variable
  on_island: bool = False  # An evaluator takes the devices of island `index`.


class Started(NamedTuple):
  """A process that was started."""

  process: Any
  host: str  # tells process ids of several machines apart; '': this one


class Hosts:
  """Starts processes on this machine; a subclass may start them elsewhere.

  What they are and when they are due, others decide. The process that `start` returns
  has a `pid`, and does `poll`, `wait` and `send_signal` as `subprocess.Popen` does.
  """

  is_local = True  # Neither Ray nor a scheduler places the processes.
  shares_cores = True  # all is on this machine, each island on one of its cores
  shares_devices = True  # islands compute on what this process has too
  has_accelerators = False  # Every island has some, which the evaluator lacks.
  # Of each island; 0: its processes have as many as this one, or as Ray gives.
  devices_each = 0
  # Islands are jobs of a scheduler, which starts all ranks together. Their
  # process says whether it `is_queued`, and whether it `is_adopted` from an
  # earlier launcher.
  has_queue = False

  def wait_for_room(self, role: str, index: int, tell: Tell) -> None:
    """Until a role can be started for the first time. Raises UserError."""

  def has_room(self, role: str, index: int) -> bool:
    """Whether a role can be started now; where not, room is asked for."""
    return True

  def give_back(self, role: str, index: int) -> None:
    """A role is not started any more: others may have its room."""

  def coordinator(self, index: int) -> str:
    """HOST:PORT at which the processes of an island meet.

    '' where the platform tells them of each other.
    """
    return f'{LOOPBACK}:{free_port(LOOPBACK)}'

  def start(self, order: Order) -> Started:
    """Start a process, for which there is room."""
    return Started(start_here(order), '')

  def attend(self, tell: Tell) -> None:
    """Look at the hosts once; called a few times a second."""

  def close(self) -> None:
    """Give back what was asked for."""


def start_here(
  order: Order,
  environment: Mapping[str, str] = types.MappingProxyType({}),
  folder: str | None = None,
) -> 'subprocess.Popen[bytes]':
  """A process of this machine, which sees by its stdin that this one ends.

  Args:
    order: which.
    environment: variables in place of those of this process.
    folder: that it runs in; None: the present one.
  """
  defaults = dict(order.environment)
  if any(map(os.environ.get, accelerators.MEMORY_VARIABLES)):
    defaults.pop(accelerators.MEMORY_VARIABLES[0], None)
  with order.log.open('ab') as stream:
    return subprocess.Popen(
      [sys.executable, '-m', 'diloco_jax.launch.role', *order.words],
      # Its end of this pipe closes when this process is gone.
      stdin=subprocess.PIPE,
      stdout=stream,
      stderr=subprocess.STDOUT,
      env={**defaults, **os.environ, **environment},
      cwd=folder,
      # Ctrl-C reaches only the launcher, which stops the run in order. A
      # group is enough: Linux may give each session the same share of a
      # core, whatever the priorities of what runs in it.
      process_group=0,
    )


def free_port(host: str) -> int:
  with sockets.listen(host) as server:
    return server.getsockname()[1]
