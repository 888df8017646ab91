"""Runs one system, kills a worker repeatedly and records what happens.

`harness.py` starts this module in the namespaces of `isolation.py`.
"""

from collections.abc import Callable
import dataclasses
import json
import math
import os
import pathlib
import re
import signal
import subprocess
import sys
import time

import psutil

from experiments.benchmarks.peers_lib import events as events_lib
from experiments.benchmarks.peers_lib import isolation
from experiments.benchmarks.peers_lib import links
from experiments.benchmarks.peers_lib import spec as spec_lib
from experiments.benchmarks.peers_lib import systems

POLL_S = 0.02
# An island hands its optimizer state to a newcomer only after it has trained
# for a period, so the survivor must not be one that has just restarted.
VICTIM = 1
# Steps after a rejoin that still count towards the kill that caused it.
SETTLE_STEPS = 2 * spec_lib.CYCLE


class TrialError(Exception):
  """The system under test hung, crashed or dropped a healthy worker."""


@dataclasses.dataclass
class Kill:
  """A kill, which has no end if the system did not recover from it."""

  victim: int
  at: float
  ended_at: float | None = None
  workers_mib: float = 0.0
  coordinator_mib: float = 0.0


def _take_peak_mib(pid: int) -> float:
  """Returns a process's peak resident memory since the last call."""
  status = pathlib.Path(f'/proc/{pid}/status').read_text()
  pathlib.Path(f'/proc/{pid}/clear_refs').write_text('5')
  if not (peak := re.search(r'VmHWM:\s*(\d+)', status)):
    raise TrialError('a process has exited on its own')
  return int(peak[1]) / 1024


class Trial:
  """The processes of one system and the schedule that they are put through."""

  def __init__(self, spec: spec_lib.Spec):
    self._spec = spec
    self._prefixes = links.set_up(spec)
    self._follower = events_lib.Follower(spec)
    self._events = self._follower.events
    self._processes: dict[str, subprocess.Popen[bytes]] = {}
    self._steady: tuple[float, float] | None = None
    self._kills: list[Kill] = []
    self._failure = ''
    # All workers have been training since then.
    self._healthy_since = math.inf

  def run(self) -> None:
    """Runs the schedule and writes `record.json`, even after a failure."""
    try:
      self._start()
      self._run_undisturbed()
      for number in range(self._spec.kills):
        self._kill(number)
    except (TrialError, OSError, psutil.Error) as error:
      self._failure = str(error)
    record = {
      'events': self._events,
      'steady': self._steady,
      'kills': [dataclasses.asdict(x) for x in self._kills],
      'failure': self._failure,
    }
    self._spec.path('record.json').write_text(json.dumps(record))

  def _spawn(self, name: str, command: list[str] | None) -> None:
    if command is not None:
      with self._spec.path(f'{name}.log').open('ab') as log:
        self._processes[name] = subprocess.Popen(
          command, stdout=log, stderr=subprocess.STDOUT
        )

  def _start_worker(self, index: int) -> None:
    command = systems.worker(self._spec, index)
    self._spawn(
      f'worker_{index}', command and [*self._prefixes[index], *command]
    )

  def _wait(self, what: str, is_done: Callable[[], object]) -> None:
    deadline = time.monotonic() + self._spec.patience_s
    while not is_done():
      for name, process in self._processes.items():
        if (code := process.poll()) is not None:
          raise TrialError(f'{name} exited with code {code} before {what}')
      if time.monotonic() > deadline:
        raise TrialError(f'waited {self._spec.patience_s:g} s for {what}')
      time.sleep(POLL_S)
      self._follower.poll()
      self._check_membership()

  def _wait_for_steps(self, index: int, count: int, kind: str = 'step') -> None:
    events = self._events[index]
    wanted = len(events_lib.times(events, kind)) + count
    self._wait(
      f'{count} {kind} events of worker {index}',
      lambda: len(events_lib.times(events, kind)) >= wanted,
    )

  def _start(self) -> None:
    """Starts the workers once the coordinator cannot disturb the bare loop."""
    self._spawn('coordinator', systems.coordinator(self._spec))
    coordinator = psutil.Process(self._processes['coordinator'].pid)
    self._wait(
      'the start of the coordinator',
      lambda: (
        any(x.laddr.port == spec_lib.PORT for x in psutil.net_connections())
        and coordinator.cpu_percent(interval=0.3) < 20
      ),
    )
    for index in range(self._spec.shape.workers):
      self._start_worker(index)
    self._wait(
      'the bare loop', lambda: events_lib.times(self._events[0], 'bare')
    )
    self._wait(
      'the first joint sync',
      lambda: all(
        any(x.get('workers') == self._spec.shape.workers for x in events)
        for events in self._events
      ),
    )

  def _run_undisturbed(self) -> None:
    # The first sync of each fragment allocates its buffers and outer state.
    is_ddp = self._spec.system == spec_lib.DDP
    self._wait_for_steps(0, spec_lib.CYCLE if is_ddp else spec_lib.PERIOD)
    began = self._healthy_since = time.monotonic()
    self._wait_for_steps(
      0, self._spec.shape.block * self._spec.shape.blocks + 2
    )
    self._steady = (began, time.monotonic())

  def _check_membership(self) -> None:
    """Rejects shortened timeouts that exclude a worker that is alive."""
    if self._spec.timeouts and any(
      x['workers'] < self._spec.shape.workers
      for events in self._events
      for x in events
      if x['kind'] == 'sync' and x['t'] >= self._healthy_since
    ):
      raise TrialError('a sync failed or left out a healthy worker')

  def _pid(self, index: int) -> int:
    return int(self._spec.path(f'pid_{index}').read_text())

  def _kill(self, number: int) -> None:
    spec, victim = self._spec, VICTIM
    name, events = f'worker_{victim}', self._events[victim]
    # The kills are spread evenly over the time between two syncs.
    self._wait_for_steps(victim, 1, 'sync')
    time.sleep((number + 0.5) / spec.kills * spec_lib.CYCLE * spec.shape.step_s)
    kill = Kill(victim, time.monotonic())
    os.kill(self._pid(victim), signal.SIGKILL)
    self._kills.append(kill)
    self._healthy_since = math.inf
    if name in self._processes:
      self._processes[name].wait()
    self._start_worker(victim)
    self._wait(
      f'the rejoin after kill {number + 1}',
      lambda: events_lib.rejoined_at(events, kill.at),
    )
    self._healthy_since = events_lib.rejoined_at(events, kill.at)
    self._wait_for_steps(1 - victim, SETTLE_STEPS)
    kill.workers_mib = sum(
      _take_peak_mib(self._pid(k)) for k in range(self._spec.shape.workers)
    )
    kill.coordinator_mib = _take_peak_mib(self._processes['coordinator'].pid)
    kill.ended_at = time.monotonic()


def main() -> None:
  if os.getpid() != 1:
    sys.exit(
      'A trial needs its own namespaces; run experiments/benchmarks/peers.py.'
    )
  isolation.set_up()
  Trial(spec_lib.Spec.load(sys.argv[1])).run()


if __name__ == '__main__':
  main()
