"""Starts the processes of a run, and starts again what ends too early.

A process that is alive but gets nothing done is ended and replaced. Each
place (the syncer, island k) has its own back-off, which grows with deaths in
a row and is forgotten after good behaviour.
"""

from collections.abc import Callable
import dataclasses
import json
import pathlib
import signal
import time

from diloco_jax.cluster import backoff
from diloco_jax.cluster import discovery
from diloco_jax.cluster import heartbeat
from diloco_jax.cluster.backoff import Restarts
from diloco_jax.cluster.processes import EVALUATOR
from diloco_jax.cluster.processes import ISLAND
from diloco_jax.cluster.processes import LEAVE_S
from diloco_jax.cluster.processes import POLL_S
from diloco_jax.cluster.processes import STOP_TIMEOUT_S
from diloco_jax.cluster.processes import SYNCER
from diloco_jax.cluster.processes import Child
from diloco_jax.cluster.processes import Processes
from diloco_jax.cluster.processes import last_lines
from diloco_jax.cluster.processes import syncer_name
from diloco_jax.cluster.processes import wait_for
from diloco_jax.cluster.write_watch import WriteWatch
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.island.timeouts import LAST_SAVE_S
from diloco_jax.protocol.island.state import RUN_STOPPED
from diloco_jax.protocol.settings import LEASE_STEPS
from diloco_jax.protocol.settings import Limits
from diloco_jax.protocol.syncer import tape_reader
from diloco_jax.run_dir import RunDir
from diloco_jax.run_dir import island_name
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.analysis.live_reader import RunView
from diloco_jax.telemetry.process_table import EXIT_REPLACED
from diloco_jax.telemetry.process_table import EXIT_STOPPED
from diloco_jax.telemetry.process_table import EXIT_SUPERSEDED
from diloco_jax.telemetry.process_table import EXIT_UNHEALTHY

FINISHED = 'finished'  # why an island leaves when the run is over
_OVER = (FINISHED, RUN_STOPPED)
_DOUBLINGS_MAX = 4
EVALUATION_TIMEOUT_S = 1800.0  # Without a heartbeat of the final evaluation.


def _written_at(path: pathlib.Path) -> int:
  """When a file was written, in ns; 0: it is not there."""
  return path.stat().st_mtime_ns if path.exists() else 0


@dataclasses.dataclass
class Place:
  """The syncer's place, or island k's: one process after the other.

  What is due waits until the hosts have room for it.
  """

  role: str
  index: int
  restarts: Restarts
  child: Child | None = None
  alive: heartbeat.Watch | None = None  # of the child
  started_s: float = 0.0  # 0: never
  known: int = 0  # incarnation that was there before this process
  due_s: float | None = None  # to be started
  given_up: bool = False
  done: bool = False  # a syncer that has ended the run
  writes: WriteWatch | None = None  # of the child
  reads: heartbeat.Watch | None = None  # of the child, while it starts
  refusal: str = ''  # Its last line, if it has exited with code 2.
  is_held: bool = False  # Its process waits to be released.
  slow_starts: int = 0  # Its processes that were replaced before they joined.
  retries: int = 0  # Its attempts since the quick restarts were used up.

  @property
  def name(self) -> str:
    if self.role == SYNCER:
      return syncer_name(self.index)
    return f'island {self.index}' if self.role == ISLAND else self.role

  def silent_s(self) -> float:
    """Returns the age of the heartbeat, or 0 before the first one."""
    return (self.alive and self.alive.age_s()) or 0.0

  def is_restoring(self, within_s: float) -> bool:
    """Returns whether its start has read data lately."""
    age_s = self.reads.age_s() if self.reads is not None else None
    return age_s is not None and age_s <= within_s

  def is_saving(self, within_s: float) -> bool:
    """Returns whether it has written lately, and since its last heartbeat."""
    writes = self.writes
    return writes is not None and writes.age_s(self.silent_s()) <= within_s


def _is_of(child: Child, place: Place) -> bool:
  """Whether a process is the one there, or of the same island."""
  if place.child is None:
    return False
  return (child.role, child.index) == (place.role, place.index)


class Supervisor:
  """Owns the places of a run.

  Islands beyond those of the configuration have a place where `launch.runtime`
  is ray: capacity that is there is taken. An evaluator has one where islands
  have other devices than this process, which then measures nothing itself.
  """

  def __init__(
    self,
    run: RunConfig,
    workdir: pathlib.Path,
    processes: Processes,
    view: RunView,
    tell: Callable[[str], None],
    *,
    only_syncers: bool = False,
  ):
    self._options = run.launch.restart
    self._retries = not run.limits_restarts
    self._join_timeout_s = self._options.start_timeout_s
    if run.sync.limits.compiling_s > Limits().compiling_s:
      self._join_timeout_s = max(
        self._join_timeout_s, run.sync.limits.compiling_s
      )
    self._workdir = workdir
    self._processes = processes
    self._view = view
    self._tell = tell
    self.syncers = [self._place(SYNCER, k) for k in range(run.sync.shards)]
    self.syncer = self.syncers[0]  # of several, the coordinator
    by_ray = run.launch.runtime == 'ray'
    count = run.places if by_ray else run.island_count
    if only_syncers:
      count = 0
    self.islands = [self._place(ISLAND, k) for k in range(count)]
    apart = not processes.hosts.shares_devices and not only_syncers
    self.evaluators = [self._place(EVALUATOR, 0)] if apart else []

  def _place(self, role: str, index: int) -> Place:
    return Place(role, index, Restarts(self._options))

  @property
  def places(self) -> list[Place]:
    return [*self.syncers, *self.islands, *self.evaluators]

  @property
  def over(self) -> bool:
    """Every syncer has ended the run."""
    return all(x.done for x in self.syncers)

  @property
  def has_lost_a_syncer(self) -> bool:
    """One of them has died too often."""
    return any(x.given_up for x in self.syncers)

  def start(self, place: Place) -> Child:
    """Start a process in this place."""
    place.due_s = None
    place.known = (
      self._view.syncer_incarnation
      if place.role == SYNCER  # of the coordinator; nobody asks for the others'
      else self._view.incarnations.get(place.index, 0)
    )
    place.started_s = time.monotonic()
    place.restarts.started()
    path = RunDir(self._workdir).heartbeat(place.role, place.index)
    path.unlink(missing_ok=True)
    place.alive = heartbeat.Watch(path)
    reading = RunDir(self._workdir).reading(place.role, place.index)
    reading.unlink(missing_ok=True)
    place.reads = heartbeat.Watch(reading)
    place.writes = WriteWatch(self._saves_to(place))
    if place.role == ISLAND:
      RunDir(self._workdir).outcome(place.index).unlink(missing_ok=True)
    place.child = self._processes.start(
      place.role, place.index, held=place.is_held
    )
    if getattr(place.child.process, 'is_adopted', None) is True:
      place.known = max(0, place.known - 1)  # It keeps its incarnation.
    return place.child

  def _saves_to(self, place: Place) -> list[pathlib.Path]:
    run_dir = RunDir(self._workdir)
    if place.role == ISLAND:
      return [run_dir.checkpoints_of(island_name(place.index))]
    if place.role == SYNCER:
      snapshots = run_dir.shard(place.index).checkpoints_of(SYNCER)
      return [snapshots, run_dir.milestones]
    return []

  def start_first(self, place: Place) -> Child:
    """One without whom there is no run. Raises UserError: there is no room."""
    if place.is_held:
      return self._release(place)
    self._processes.hosts.wait_for_room(place.role, place.index, self._tell)
    return self.start(place)

  def _release(self, place: Place) -> Child:
    assert place.child is not None
    place.is_held, place.started_s = False, time.monotonic()
    self._processes.release(place.index)
    return place.child

  def start_syncers(self, *, hold_islands: bool = False) -> None:
    """Start all of them; returns when they can be joined.

    Args:
      hold_islands: Whether the islands import their libraries meanwhile.
        `start_first` and `start_others` then release them.

    Raises:
      UserError: there is no room, or one cannot use what it is given.
      RuntimeError: one did not start; its log is told.
    """
    paths = [
      discovery.address_path(self._workdir, x.index) for x in self.syncers
    ]
    # Of a run that is taken up: the syncer tries to have its old address again.
    before = [_written_at(x) for x in paths]
    for place in self.syncers:
      self.start_first(place)
    for place in self.islands if hold_islands else ():
      place.is_held = True
      self.start(place)
    for place, path, old in zip(self.syncers, paths, before, strict=True):
      assert place.child is not None
      while not wait_for(
        lambda path=path, old=old: _written_at(path) != old,
        place.child,
        self._processes,
        POLL_S,
      ):
        if place.child in self._processes.ended or self._hung(place):
          raise self._failed(place.child)

  def _failed(self, child: Child) -> UserError | RuntimeError:
    """What a child that did not come up has to say."""
    told = last_lines(child.log)
    code = self._processes.ended.get(child)
    if code == UserError.EXIT_CODE:
      return UserError([Problem(x, '', '', '') for x in told.splitlines()])
    return RuntimeError(f'{child.name} did not start:\n{told}')

  def start_others(self) -> None:
    """Whoever was never started is, as soon as there is room."""
    for place in self.places:
      if place.is_held:
        self._release(place)
      elif not place.started_s:
        place.due_s = time.monotonic()
    self._start_due()

  def attend(self) -> None:
    """Look at everyone once: who ended, who is due, who is hung."""
    # Of an island's processes, one that has failed decides what happens.
    ended = self._processes.take_ended()
    for child in sorted(ended, key=lambda x: self._processes.ended[x] == 0):
      self._on_ended(child)
    if self.over:
      return
    self._start_due()
    for place in self.places:
      if place.child is not None and place.due_s is None:
        if self._works(place):
          place.restarts.works(time.monotonic())
          place.refusal = ''
        self._replace_if_hung(place)

  def wait(self) -> None:
    """Sleeps until the next look, or until a process ends or becomes due."""
    now = time.monotonic()
    # One that is overdue waits for room, which only a later look can find.
    due = [x.due_s - now for x in self.places if x.due_s and x.due_s > now]
    self._processes.wait(min([POLL_S, *due]))

  def _start_due(self) -> None:
    now = time.monotonic()
    for place in self.places:
      if place.due_s is None or now < place.due_s:
        continue
      if not self._processes.hosts.has_room(place.role, place.index):
        continue
      again = place.started_s > 0
      child = self.start(place)
      if again:
        self._tell(f'{place.name} is started again (pid {child.process.pid})')

  @property
  def has_islands(self) -> bool:
    """Whether an island runs or will, or the remaining shards need none."""
    ended = self._view.finished if any(x.done for x in self.syncers) else None
    if ended is not None and ended['reason'] in tape_reader.DONE:
      return True
    return any(map(self._is_expected, self.islands))

  def _is_expected(self, place: Place) -> bool:
    """All islands may share an outage, so the run waits for their first retry."""
    if place.retries > 1 or place.refusal:
      return place.child is not None and self._has_joined(place)
    return place.child is not None or place.due_s is not None

  def dismiss_newcomers(self) -> None:
    """The run is over: who has not joined yet finds nobody to tell it so."""
    self._view.poll()
    for place in self.islands:
      if place.child is not None and not self._has_joined(place):
        self._processes.kill(place.child, EXIT_STOPPED)
        self._processes.end_together(place.child)
        place.child = None

  def wait_for_islands(self) -> None:
    """Gives islands time to leave, and more while their last save advances."""
    self.dismiss_newcomers()
    deadline = time.monotonic() + LEAVE_S
    while running := {x.index for x in self._processes.running(ISLAND)}:
      saving = [self.islands[k].is_saving(LAST_SAVE_S) for k in running]
      if time.monotonic() > deadline and not any(saving):
        return
      self._processes.poll()
      time.sleep(POLL_S)

  def evaluate_on_island(self) -> None:
    """Evaluates the exported model on island 0's devices, or else on the CPU."""
    processes = self._processes
    for child in processes.running(EVALUATOR):
      processes.kill(child, EXIT_STOPPED)
    path = RunDir(self._workdir).heartbeat(EVALUATOR, 0)
    for on_island in (True, False):
      if on_island and not processes.hosts.has_room(ISLAND, 0):
        continue
      child = processes.start_final_evaluator(on_island=on_island)
      path.touch()  # The time limit also covers a wait in a queue.
      alive = heartbeat.Watch(path)
      while child not in processes.ended:
        if (alive.age_s() or 0) > EVALUATION_TIMEOUT_S:
          processes.kill(child, EXIT_REPLACED)
        processes.poll()
        time.sleep(POLL_S)
      if processes.ended[child] == 0:
        return
      then = 'using the CPU' if on_island else 'it is left out'
      self._tell(f'the final evaluation did not finish; {then}')

  def finish_evaluation(self) -> None:
    """Have the evaluator measure what was exported; waits for its end."""
    if not self._processes.running(EVALUATOR):
      self._tell('no evaluator is there: the final figures are missing')
    told = False
    deadline = time.monotonic() + EVALUATION_TIMEOUT_S
    while self._processes.running(EVALUATOR):
      # Before its first sign of life a signal would end it.
      path = RunDir(self._workdir).heartbeat(EVALUATOR, 0)
      if not told and path.exists():
        told = True
        self._processes.running(EVALUATOR)[0].process.terminate()
      silent_s = self.evaluators[0].silent_s()
      advances = told and silent_s <= EVALUATION_TIMEOUT_S
      if time.monotonic() > deadline and not advances:
        self._tell('the evaluation makes no progress: it is left out')
        return
      self._processes.poll()
      time.sleep(POLL_S)

  def stop_syncers(self, number: int = signal.SIGINT) -> None:
    """Politely; waits as long as they show that they write what is left.

    Args:
      number: SIGINT stops the run, and SIGTERM leaves its islands running.
    """
    there = [x for x in self.syncers if x.child in self._running()]
    for place in there:
      assert place.child is not None
      # A process that is still starting may have inherited an ignored SIGINT.
      is_up = self._works(place)
      place.child.process.send_signal(number if is_up else signal.SIGTERM)
    asked_s = time.monotonic()
    while there:
      self._processes.poll()
      there = [x for x in there if x.child in self._running()]
      ages = [x.silent_s() for x in there if not x.is_saving(STOP_TIMEOUT_S)]
      waited_s = time.monotonic() - asked_s
      if min(waited_s, max(ages, default=0.0)) > STOP_TIMEOUT_S:
        return
      time.sleep(POLL_S)

  def _running(self) -> list[Child]:
    return self._processes.running(SYNCER)

  def _works(self, place: Place) -> bool:
    """Whether the process there has come further than its start."""
    if place.role == ISLAND:
      return self._has_joined(place)
    return place.alive is not None and place.alive.age_s() is not None

  def _has_joined(self, place: Place) -> bool:
    return self._view.incarnations.get(place.index, 0) > place.known

  # What became of a process.

  def _on_ended(self, child: Child) -> None:
    place = next((x for x in self.places if _is_of(child, x)), None)
    code = self._processes.ended[child]
    if place is None or (code == 0 and self._may_be_follower(child, place)):
      return
    place.child, place.is_held = None, False
    if place.role == SYNCER and code == 0:
      place.done = True
      return
    if place.role == ISLAND and code == 0 and self._reason(place) in _OVER:
      return
    if place.role == EVALUATOR and code == 0:
      return  # it was asked for the last figures
    self._processes.end_together(child)
    if code in (UserError.EXIT_CODE, EXIT_SUPERSEDED):
      if code == UserError.EXIT_CODE:
        place.refusal = last_lines(child.log, 1) or 'exit code 2'
      if not self._retry_later(place, child):
        self._give_up(place)
        self._tell(
          f'{place.name} is not started again:\n{last_lines(child.log)}'
        )
      return
    planned = place.restarts.died(time.monotonic())
    place.due_s = planned.at_s
    if planned.at_s is None:
      if not self._retry_later(place, child):
        self._give_up(place)
        self._tell(
          f'{place.name} is given up after {planned.deaths} deaths in a row:\n'
          f'{last_lines(child.log)}'
        )
      return
    place.retries = 0
    wait = planned.at_s - time.monotonic()
    reason = self._reason(place)
    why = f' ({reason})' if code >= 0 and reason else ''
    self._tell(
      f'{place.name}{why} is started again in {wait:.1f} s, death '
      f'{planned.deaths} in a row'
    )

  def _retry_later(self, place: Place, child: Child) -> bool:
    """Schedules an island that has trained, because an outage may pass."""
    if place.role != ISLAND or not self._retries:
      return False
    is_final = self._processes.ended[child] in (EXIT_SUPERSEDED, EXIT_UNHEALTHY)
    if is_final or not self._view.has_trained(place.index):
      return False
    place.retries += 1
    place.due_s = time.monotonic() + backoff.RETRY_S
    self._tell(
      f'{logs.PREFIX}{place.name} cannot run now; it is retried every'
      f' {logs.duration_text(backoff.RETRY_S)} while other islands train:\n'
      f'{last_lines(child.log)}'
    )
    return True

  def _may_be_follower(self, child: Child, place: Place) -> bool:
    """Returns whether the leader of a process's island may still be running.

    On a TPU slice the leader, which records the outcome, can have any rank.
    """
    if place.role != ISLAND or (not child.rank and self._reason(place)):
      return False
    return any(_is_of(x, place) for x in self._processes.running(ISLAND))

  def _give_up(self, place: Place) -> None:
    place.given_up = True
    self._processes.hosts.give_back(place.role, place.index)

  def _reason(self, place: Place) -> str:
    """Why an island says that it ended; '' if it could not say."""
    try:
      text = RunDir(self._workdir).outcome(place.index).read_text('utf-8')
      return str(json.loads(text)['reason'])
    except (OSError, ValueError, KeyError, TypeError):
      return ''

  # Alive, and nothing done.

  def _replace_if_hung(self, place: Place) -> None:
    what = self._hung(place)
    if not what or place.child is None:
      return
    pid = place.child.process.pid
    text = f'{place.name} (pid {pid}) {what}; it is replaced'
    if place.role == ISLAND and not self._has_joined(place):
      place.slow_starts += 1
      text += (
        f', and gets {self._start_timeout_s(place):.0f} s next time. If it was'
        ' compiling, raise launch.restart.start_timeout_s'
      )
    self._tell(text)
    # SIGKILL: a stopped process takes no other signal.
    self._processes.kill(place.child, EXIT_REPLACED)
    self._processes.end_together(place.child)
    self._on_ended(place.child)

  def _start_timeout_s(self, place: Place) -> float:
    """An island's limit doubles, so that a long compilation succeeds in the end."""
    if place.role != ISLAND:
      return self._options.start_timeout_s
    return self._join_timeout_s * 2.0 ** min(place.slow_starts, _DOUBLINGS_MAX)

  def _longest_steps_s(self) -> float:
    """How long islands take for some steps; the very first may take long."""
    rows = self._view.islands.values()
    longest = max((x.get('step_time_s') or 0.0 for x in rows), default=0.0)
    return LEASE_STEPS * longest or self._options.start_timeout_s

  def _hung(self, place: Place) -> str:
    """What is wrong with a process that is there; '' for nothing."""
    options = self._options
    is_queued = place.child and getattr(place.child.process, 'is_queued', None)
    if place.is_held or is_queued is True:
      place.started_s = time.monotonic()
      return ''
    up_s = time.monotonic() - place.started_s
    age_s = place.alive.age_s() if place.alive is not None else None
    if not self._works(place) and place.is_restoring(options.start_timeout_s):
      return ''
    if age_s is None:
      if up_s > self._start_timeout_s(place):
        return f'has not come up in {up_s:.0f} s'
      return ''
    silent = age_s > options.freeze_s and up_s > options.freeze_s
    if place.role == EVALUATOR:  # nobody waits for it, and it starts slowly
      silent = age_s > options.start_timeout_s
    if place.role != ISLAND:
      silent &= not place.is_saving(options.freeze_s)
      return f'shows no sign of life for {age_s:.0f} s' if silent else ''
    if not self._has_joined(place):  # nobody waits for its steps
      # Whatever has come of the parameters is a sign of life too.
      late = age_s > self._start_timeout_s(place)
      return f'has not joined in {up_s:.0f} s' if late else ''
    standing = self._view.standing.get(place.index)
    if standing == 'left' and not place.is_saving(LAST_SAVE_S):
      late = age_s > LAST_SAVE_S + self._longest_steps_s()
      return 'has left the run and its last save is stuck' if late else ''
    if standing == 'lapsed' and silent and age_s > self._longest_steps_s():
      return f'has lost its lease and finished no step for {age_s:.0f} s'
    return ''
