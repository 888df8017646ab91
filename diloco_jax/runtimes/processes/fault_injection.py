"""Injects the faults of a plan into real processes, and checks the outcome."""

from collections.abc import Callable
import heapq
import itertools
import logging
import pathlib
import signal
import threading
import time
from typing import Any

from diloco_jax.chaos import plan
from diloco_jax.chaos import proxy
from diloco_jax.chaos import real
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.directory import discovery
from diloco_jax.runtimes.processes.processes import ISLAND
from diloco_jax.runtimes.processes.processes import SPOIL
from diloco_jax.runtimes.processes.processes import SYNCER
from diloco_jax.runtimes.processes.processes import Child
from diloco_jax.runtimes.processes.processes import Processes
from diloco_jax.telemetry.event_log.tape import TapeWriter

SLICE_S = 0.05  # in which a straggler runs, between its stops
EVERY_S = 0.02


class Injector:
  """Owns the links of a run, and a thread that looks at the time."""

  def __init__(
    self,
    faults: tuple[plan.Fault, ...],
    workdir: pathlib.Path,
    processes: Processes,
    clock: Callable[[], float],
    shards: int,
  ):
    """Opens a proxy for each island that has one coming.

    Args:
      faults: of a plan.
      workdir: of the run; what strikes is written to its chaos tape.
      processes: of the run: the only ones that are ever touched.
      clock: seconds since the run's start.
      shards: of the syncer; its faults strike them in turn.
    """
    self._processes = processes
    self._clock = clock
    self._tape = TapeWriter(RunDir(workdir).chaos_tape)
    self._shards = shards
    self._turn = 0  # of the shards, to be struck
    self._proxies = proxy.Proxies()
    islands = sorted({x.target for x in faults if x.target != plan.SYNCER})
    self._links = {island: proxy.Link() for island in islands}
    # Island -> what it must connect to: a link leads to every shard.
    self.addresses = {
      k: ','.join(
        self._proxies.open(link, _address(workdir, x)) for x in range(shards)
      )
      for k, link in self._links.items()
    }
    self._order = itertools.count()
    self._due: list[tuple[float, int, Callable[[], None]]] = []
    for fault in faults:
      self._at(fault.at, lambda x=fault: self._strike(x))
    self._closing = threading.Event()
    self._thread: threading.Thread | None = None
    self._began = 0.0

  def begin(self) -> None:
    """Moments count from now on. Called again, it does nothing."""
    if self._thread is None:
      self._began = time.monotonic()
      self._thread = threading.Thread(
        target=self._run, name='chaos', daemon=True
      )
      self._thread.start()

  def close(self) -> None:
    """No more faults; what is stopped goes on."""
    self._closing.set()
    if self._thread is not None:
      self._thread.join(10.0)
    for child in self._processes.children:
      child.process.send_signal(signal.SIGCONT)
      _set_room(child, room=True)
    self._proxies.close()
    self._tape.close()

  # Time.

  def _now(self) -> float:
    return time.monotonic() - self._began

  def _at(self, at: float, work: Callable[[], None]) -> None:
    heapq.heappush(self._due, (at, next(self._order), work))

  def _run(self) -> None:
    while not self._closing.wait(EVERY_S):
      while self._due and self._due[0][0] <= self._now():
        _, _, work = heapq.heappop(self._due)
        try:
          work()
        except OSError:  # the process has just ended
          logging.exception('a fault could not strike')

  # Faults.

  def _strike(self, fault: plan.Fault) -> None:
    child = self._child(fault.target)
    if child is None:  # it is down: the fault waits for it
      self._at(self._now() + 1.0, lambda: self._strike(fault))
      return
    ends = time.monotonic() + fault.lasts
    link = self._links.get(fault.target)
    send = child.process.send_signal
    match fault.kind:
      case plan.CRASH_ISLAND | plan.CRASH_SYNCER:
        send(signal.SIGKILL)
      case plan.LEAVE:
        send(signal.SIGTERM)
      case plan.PAUSE:
        send(signal.SIGSTOP)
        self._after(fault.lasts, lambda: send(signal.SIGCONT))
      case plan.STRAGGLER:
        self._straggle(child, fault.count, ends)
      case plan.DISK_FULL:
        _set_room(child, room=False)
        self._after(fault.lasts, lambda: _set_room(child, room=True))
      case plan.BAD_CONTRIBUTION:
        self._processes.tell(child, f'{SPOIL} {fault.count}')
      case _:
        assert link is not None
        _spoil_link(link, fault, ends)
    self._turn += child.role == SYNCER
    self._write(fault, child)

  def _after(self, delay_s: float, work: Callable[[], None]) -> None:
    self._at(self._now() + delay_s, work)

  def _straggle(self, child: Child, factor: int, ends: float) -> None:
    """Let it run for one slice in `factor`, until `ends`."""
    child.process.send_signal(signal.SIGSTOP)

    def go_on() -> None:
      child.process.send_signal(signal.SIGCONT)
      if time.monotonic() < ends:
        self._after(SLICE_S, lambda: self._straggle(child, factor, ends))

    self._after(SLICE_S * max(1, factor - 1), go_on)

  def _child(self, target: int) -> Child | None:
    kind, index = ISLAND, target
    if target == plan.SYNCER:
      kind, index = SYNCER, self._turn % self._shards
    running = [
      x
      for x in self._processes.running(kind)
      if x.index == index and not x.rank
    ]
    return running[-1] if running else None

  def _write(self, fault: plan.Fault, child: Child) -> None:
    name = child.role
    if child.role == ISLAND or child.index:
      name = f'{child.role}_{child.index}'
    fields: dict[str, Any] = {
      'fault': fault.kind,
      'target': name,
      'pid': child.process.pid,
      'lasts_s': fault.lasts,
      'count': fault.count,
      'how': fault.how,
    }
    self._tape.append('fault', fields, self._clock())


def _address(workdir: pathlib.Path, shard: int) -> proxy.Target:
  return lambda: discovery.address_path(workdir, shard).read_text('utf-8')


def _spoil_link(link: proxy.Link, fault: plan.Fault, ends: float) -> None:
  match fault.kind:
    case plan.PARTITION:
      link.cut_until = ends
    case plan.DELAY:
      link.delay_s, link.delay_until = fault.count / 1000, ends
    case real.BANDWIDTH:
      link.bytes_per_s, link.slow_until = 1024.0 * fault.count, ends
    case plan.CORRUPT:
      link.corrupt_left += fault.count
    case _:
      raise ValueError(f'no fault of a link: {fault.kind}')


def _set_room(child: Child, *, room: bool) -> None:
  """Whether files of the process may grow: as on a disk without room."""
  # Only Linux has it.
  import resource

  if child.process.returncode is not None:
    return
  _, hard = resource.prlimit(child.process.pid, resource.RLIMIT_FSIZE)
  resource.prlimit(
    child.process.pid, resource.RLIMIT_FSIZE, (hard if room else 0, hard)
  )
