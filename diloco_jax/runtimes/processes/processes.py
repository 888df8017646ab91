"""A run as processes: a syncer, islands, and this launcher.

The launcher starts them, watches them, shows progress and writes the summary.
An island that dies is told of; the run goes on. `hosts` says where they run.
"""

import contextlib
import pathlib
import signal
import time
from typing import Any, NamedTuple

from diloco_jax.config import overrides
from diloco_jax.config.schema import RunConfig
from diloco_jax.island.timeouts import LAST_SAVE_S
from diloco_jax.run_dir import RunDir
from diloco_jax.runtimes.processes import cores
from diloco_jax.runtimes.processes import hosts as hosts_lib
from diloco_jax.telemetry import jsonl
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.process_table import EXIT_AT_ONCE
from diloco_jax.telemetry.process_table import EXIT_HOST_LOST
from diloco_jax.telemetry.process_table import EXIT_PEER_LOST
from diloco_jax.telemetry.process_table import EXIT_REPLACED
from diloco_jax.telemetry.process_table import EXIT_RESTART
from diloco_jax.telemetry.process_table import EXIT_STOPPED
from diloco_jax.telemetry.process_table import EXIT_SUPERSEDED
from diloco_jax.telemetry.process_table import EXIT_UNHEALTHY
from diloco_jax.telemetry.process_table import ProcessTable
from diloco_jax.telemetry.process_table import exit_text

SYNCER = 'syncer'
ISLAND = 'island'
EVALUATOR = 'evaluator'
ROLES = (ISLAND, EVALUATOR, SYNCER)  # in the order in which they are ended
POLL_S = 0.2
EXIT_POLL_S = 0.02
READY_TIMEOUT_S = 300.0  # the first island compiles for the others
VMSTAT = pathlib.Path('/proc/vmstat')  # of Linux
STOP_TIMEOUT_S = 60.0  # from a polite stop to the next harder one
LEAVE_S = STOP_TIMEOUT_S + LAST_SAVE_S  # islands have to leave


# Log lines of other processes that the launcher prints.
_SHOWN = (
  logs.PREFIX,
  logs.LENGTHENED,
  'starting island 0: ',
  'loading the initial parameters',
  'final evaluation: ',
  'periodic evaluation: ',
)
_LOG_END_BYTES = 1 << 16
SPOIL = 'spoil'  # a line on stdin: the next contributions are NaN
_EXITS = {
  EXIT_UNHEALTHY: 'its loss or its parameters are not finite',
  EXIT_SUPERSEDED: 'another process has taken its place',
  EXIT_PEER_LOST: 'another process of the island has ended',
  EXIT_AT_ONCE: 'it received SIGTERM',
  EXIT_RESTART: 'it has lost its syncer, or its settings are outdated',
  EXIT_HOST_LOST: 'its host is gone, or what started it there',
}


def name_of(role: str, index: int) -> str:
  """As people are told; the first of several shards is the coordinator."""
  if role == ISLAND:
    return f'island {index}'
  return f'{role}, shard {index}' if index else role


class Child(NamedTuple):
  """A process that this launcher has started."""

  role: str
  index: int
  process: Any  # a subprocess.Popen, or what does the same elsewhere
  log: pathlib.Path
  rank: int = 0  # among the processes of its island
  host: str = ''  # see `hosts.Started`

  @property
  def name(self) -> str:
    rest = f', process {self.rank}' if self.rank else ''
    return name_of(self.role, self.index) + rest


class Processes:
  """Starts, watches and ends the processes of a run."""

  def __init__(
    self,
    run: RunConfig,
    workdir: pathlib.Path,
    table: ProcessTable,
    tell: Any,
    hosts: hosts_lib.Hosts,
    *,
    islands_evaluate: bool = False,
  ):
    self._islands_evaluate = islands_evaluate
    self._run = run
    self._workdir = workdir
    self._table = table
    self._tell = tell
    self.hosts = hosts
    self.children: list[Child] = []
    self.ended: dict[Child, int] = {}  # -> return code
    self._fresh: list[Child] = []  # ended, and not taken yet
    self._starved = starved()  # when it was last looked at
    self._logs: dict[str, jsonl.LineTail] = {}
    self.addresses: dict[int, str] = {}  # island -> what it connects to
    self.crashes: dict[str, str] = {}  # syncer, island_K -> where they die
    self._stopping = False
    self._cores = cores.Cores()

  def start_final_evaluator(self, *, on_island: bool) -> Child:
    """Starts an evaluator of the exported model, maybe on island 0's devices."""
    return self._start(EVALUATOR, 0, final=True, on_island=on_island)

  def leave_running(self, kind: str) -> None:
    """Stops watching processes that the next launcher will adopt."""
    for child in self.running(kind):
      self.ended[child] = 0
      self._end_row(child, EXIT_STOPPED)

  def start(self, role: str, index: int, *, held: bool = False) -> Child:
    """All processes of a syncer or an island; returns the first.

    An island that is `held` imports its libraries, and then waits for `release`.
    """
    count = 1
    if role == ISLAND and not self.hosts.has_queue:
      count = overrides.of_island(self._run, index).mesh.processes
    if count == 1:
      return self._start(role, index, held=held)
    coordinator = self.hosts.coordinator(index)
    children = [
      self._start(role, index, rank, coordinator, held=held)
      for rank in range(count)
    ]
    return children[0]

  def release(self, index: int) -> None:
    """Lets an island that is held continue."""
    for child in self.running(ISLAND):
      if child.index == index:
        with contextlib.suppress(OSError):  # It has just ended.
          self.tell(child, '')

  def _start(
    self,
    kind: str,
    index: int,
    rank: int = 0,
    coordinator: str = '',
    *,
    final: bool = False,
    on_island: bool = False,
    held: bool = False,
  ) -> Child:
    name = f'{kind}_{index}' if kind == ISLAND or index else kind
    rest = f'.{rank}' if rank else ''
    log = RunDir(self._workdir).log(name + rest)
    log.parent.mkdir(exist_ok=True)
    words = [
      kind, f'--workdir={self._workdir}', f'--index={index}',
      f'--core={self._core(kind, index + rank)}',
      f'--launched={time.time()}',
    ]  # fmt: skip
    if final:
      words.append('--final')
    if kind == ISLAND and self._islands_evaluate:
      words.append('--evaluates')
    if held:
      words.append('--held')
    if coordinator:
      words += [f'--rank={rank}', f'--coordinator={coordinator}']
    if name in self.crashes and not rank:
      words.append(f'--crash={self.crashes[name]}')
    if kind == ISLAND and index in self.addresses:
      words.append(f'--address={self.addresses[index]}')
    if log.name not in self._logs:
      self._logs[log.name] = jsonl.LineTail(log)
      self._logs[log.name].skip()  # These lines are from before a resume.
    environment = self._compilation_cache()
    order = hosts_lib.Order(kind, index, rank, tuple(words), log, environment)
    process, host = self.hosts.start(order._replace(on_island=on_island))
    child = Child(kind, index, process, log, rank, host)
    self.children = [*(x for x in self.children if x not in self.ended), child]
    # Which incarnation it is, the syncer's tape tells.
    self._table.start(kind, index, None, process.pid, host)
    return child

  def _core(self, kind: str, index: int) -> int:
    """The core of an island process; -1: any."""
    if kind != ISLAND or not self._run.launch.pin_cores:
      return -1
    if not (self.hosts.shares_cores and self.hosts.shares_devices):
      return -1
    return self._cores.assign(index)

  def _compilation_cache(self) -> dict[str, str]:
    """Islands share it, so that only the first compiles."""
    return {
      'JAX_COMPILATION_CACHE_DIR': str(RunDir(self._workdir).own_cache),
      'JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS': '0',
      'JAX_PERSISTENT_CACHE_MIN_ENTRY_SIZE_BYTES': '-1',
    }

  def wait(self, timeout_s: float) -> None:
    """Sleeps for this long, or until a child on this machine ends."""
    deadline = time.monotonic() + timeout_s
    local = [x for x in self.children if not x.host and x not in self.ended]
    while (left_s := deadline - time.monotonic()) > 0:
      if any(x.process.poll() is not None for x in local):
        return
      time.sleep(min(left_s, EXIT_POLL_S))

  def take_ended(self) -> list[Child]:
    """Children that have ended since the last call of this."""
    self.poll()
    taken, self._fresh = self._fresh, []
    return taken

  def poll(self) -> None:
    """Tell of children that have ended, and write it down."""
    self._table.save_again()
    self._pass_warnings_on()
    self.hosts.attend(self._tell)
    before, self._starved = self._starved, starved()
    if not self.hosts.shares_cores:
      before = None  # what this machine has ended is not theirs
    for child in self.children:
      code = None if child in self.ended else child.process.poll()
      if code is None:
        continue
      self.ended[child] = code
      asked = self._stopping and code in (-signal.SIGTERM, -signal.SIGKILL)
      self._end_row(child, EXIT_STOPPED if asked else exit_text(code))
      self._fresh.append(child)
      if code != 0 and not asked:
        self._tell(
          f'{child.name} (pid {child.process.pid}) ended: '
          f'{cause(code, child.log, before, self._starved)}; '
          f'its log: {child.log}'
        )
    self._cores.rotate(
      {x.process.pid: x.index + x.rank for x in self.running(ISLAND)}
    )

  def _pass_warnings_on(self) -> None:
    for log in self._logs.values():
      for line in log.poll():
        text = logs.plain(line.decode(errors='replace'))
        if text.startswith(_SHOWN):
          self._tell(text.strip())

  def tell(self, child: Child, command: str) -> None:
    """A line to a child's stdin. Raises OSError where it has just ended."""
    assert child.process.stdin is not None
    if child in self.ended:
      raise BrokenPipeError(f'{child.name} has ended')
    child.process.stdin.write(f'{command}\n'.encode())
    child.process.stdin.flush()

  def kill(self, child: Child, exit_: str) -> None:
    """End a child at once; `exit_` is what the table says of it."""
    if child in self.ended:  # by itself, and that is written down
      return
    child.process.send_signal(signal.SIGKILL)
    self.ended[child] = child.process.wait()
    self._end_row(child, exit_)

  def _end_row(self, child: Child, exit_: str) -> None:
    self._table.end(child.process.pid, exit_, child.host)
    if pipe := getattr(child.process, 'stdin', None):
      with contextlib.suppress(OSError):  # A last command may be unsent.
        pipe.close()

  def end_together(self, child: Child) -> None:
    """End what is left of an island that has lost a process."""
    for other in self.running(ISLAND):
      if other.role == child.role and other.index == child.index:
        self.kill(other, EXIT_REPLACED)

  def running(self, kind: str) -> list[Child]:
    return [x for x in self.children if x.role == kind and x not in self.ended]

  def stop(self, children: list[Child], timeout_s: float) -> None:
    """End children: politely, then at once. Only ever our own, by pid."""
    self._stopping = True
    for number in (signal.SIGTERM, signal.SIGKILL):
      for child in children:
        if child.process.poll() is None:
          child.process.send_signal(number)
      deadline = time.monotonic() + timeout_s
      while time.monotonic() < deadline:
        self.poll()
        if all(x in self.ended for x in children):
          return
        time.sleep(POLL_S)
      self._tell('some processes do not end; ending them at once')


def starved() -> int | None:
  """Processes that the kernel has ended for lack of memory; None: unknown."""
  try:
    rows = VMSTAT.read_text(encoding='ascii').splitlines()
  except OSError:
    return None
  counts = dict(row.split() for row in rows)
  return int(counts['oom_kill']) if 'oom_kill' in counts else None


def cause(
  code: int, log: pathlib.Path, before: int | None, after: int | None
) -> str:
  """Why a process ended, as far as it can be known.

  Args:
    code: its return code.
    log: of the process; an exception is its last line.
    before: `starved` when it was still there.
    after: `starved` now.
  """
  if code in _EXITS:
    return _EXITS[code]
  if code >= 0:
    return f'exit code {code}, {last_lines(log, 1) or "without a word"}'
  text = f'killed by {exit_text(code)}'
  if code != -signal.SIGKILL:
    return text
  if before is None or after is None:
    return f'{text}, by somebody or out of memory'
  if after > before:
    return f'{text}, out of memory: the kernel ended a process for lack of it'
  return f'{text}, by somebody: the kernel ended none for lack of memory'


def last_lines(log: pathlib.Path, count: int = 5) -> str:
  """The end of a log, for a message."""
  try:
    with log.open('rb') as file:
      file.seek(max(0, log.stat().st_size - _LOG_END_BYTES))
      text = file.read().lstrip(b'\0').decode(errors='replace')
  except OSError:
    return ''
  written = [logs.plain(x) for x in text.splitlines() if x.strip()]
  return '\n'.join(written[-count:])


def wait_for(
  condition: Any, child: Child, processes: Processes, timeout_s: float
) -> bool:
  """Until the condition holds, the child has ended, or time is up."""
  deadline = time.monotonic() + timeout_s
  while time.monotonic() < deadline:
    if condition():
      return True
    processes.poll()
    if child in processes.ended:
      return False
    time.sleep(POLL_S / 4)
  return False
