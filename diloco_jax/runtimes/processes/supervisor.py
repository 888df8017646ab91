"""Starts the processes of a run, and restarts those that crash or stall.

Each syncer shard, island and evaluator has a `Place`, which outlasts its processes. A
launcher calls `start_syncers` and `start_others`, and then `attend` repeatedly. A place
is in one of these states:

* *Running*: it has a `child`. That is killed if it stalls, which counts as a crash.
* *Held*: its child has imported its libraries, and waits until it is released.
* *Due*: it gets a child at `due_s`, or later if the hosts have no capacity then. The
  delay grows with consecutive crashes, and is reset once a child has worked for a while.
* *Given up*: it has crashed too often, or its input was refused. An island that has
  trained before is instead retried at long intervals, because an outage may pass.
* *Finished*: its child has ended with the run. A syncer's place is then `done`.
"""

from collections.abc import Callable
import dataclasses
import json
import pathlib
import signal
import time

from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import heartbeat
from diloco_jax.island.timeouts import LAST_SAVE_S
from diloco_jax.protocol.island.state import RUN_STOPPED
from diloco_jax.protocol.settings import LEASE_STEPS
from diloco_jax.protocol.settings import Limits
from diloco_jax.protocol.syncer import tape_reader
from diloco_jax.roles import backoff
from diloco_jax.roles.backoff import Restarts
from diloco_jax.run_dir import RunDir
from diloco_jax.run_dir import island_name
from diloco_jax.runs.directory import discovery
from diloco_jax.runtimes.processes.processes import EVALUATOR
from diloco_jax.runtimes.processes.processes import ISLAND
from diloco_jax.runtimes.processes.processes import LEAVE_S
from diloco_jax.runtimes.processes.processes import POLL_S
from diloco_jax.runtimes.processes.processes import STOP_TIMEOUT_S
from diloco_jax.runtimes.processes.processes import SYNCER
from diloco_jax.runtimes.processes.processes import Child
from diloco_jax.runtimes.processes.processes import Processes
from diloco_jax.runtimes.processes.processes import last_lines
from diloco_jax.runtimes.processes.processes import name_of
from diloco_jax.runtimes.processes.processes import wait_for
from diloco_jax.runtimes.processes.write_watch import WriteWatch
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
  """The position of one participant, which one process after another fills.

  Attributes:
    role: SYNCER, ISLAND or EVALUATOR.
    index: The island's index, or the syncer's shard.
    restarts: Counts its crashes, and computes the delay before a restart.
    child: Its present process, or that of rank 0 if an island has several.
    alive: Watches the child's heartbeat.
    started_s: When the child started on the monotonic clock, or 0 before the first.
    known: The newest incarnation before the child's. A higher one means it has joined.
    due_s: When the next child is to be started, if one is.
    given_up: Whether it gets no further child.
    done: Whether it is a syncer that has ended the run.
    writes: Watches the child's checkpoints, so that a slow save is no stall.
    reads: Watches the child's reading at its start, so that a slow restore is none.
    refusal: The last line of a child that has exited with code 2.
    is_held: Whether the child waits to be released.
    slow_starts: Its children that were killed for taking too long to join.
    retries: Its attempts since the quick restarts were used up.
  """

  role: str
  index: int
  restarts: Restarts
  child: Child | None = None
  alive: heartbeat.Watch | None = None
  started_s: float = 0.0
  known: int = 0
  due_s: float | None = None
  given_up: bool = False
  done: bool = False
  writes: WriteWatch | None = None
  reads: heartbeat.Watch | None = None
  refusal: str = ''
  is_held: bool = False
  slow_starts: int = 0
  retries: int = 0

  @property
  def name(self) -> str:
    return name_of(self.role, self.index)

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
  """Returns whether a process is the child of a place, or another rank beside it."""
  if place.child is None:
    return False
  return (child.role, child.index) == (place.role, place.index)


class Supervisor:
  """Owns the places of a run.

  With Ray, every index up to `sync.islands_max` has a place, so the run uses any spare
  capacity. The evaluator has a place only if the islands have other devices than this
  process. Otherwise the launcher evaluates in its own process.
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
    self._may_retry = not run.limits_restarts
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
    """Whether every shard of the syncer has ended the run."""
    return all(x.done for x in self.syncers)

  @property
  def has_lost_a_syncer(self) -> bool:
    """Whether a shard of the syncer was given up."""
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
    """Starts a process that the run needs, once the hosts have capacity for it.

    Raises:
      UserError: That capacity does not come.
    """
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
    """Starts all shards of the syncer, and returns once they accept connections.

    Args:
      hold_islands: Whether the islands import their libraries meanwhile.
        `start_first` and `start_others` then release them.

    Raises:
      UserError: The hosts have no capacity, or a shard has refused its input.
      RuntimeError: A shard did not start. The message has the end of its log.
    """
    paths = [
      discovery.address_path(self._workdir, x.index) for x in self.syncers
    ]
    # A resumed run has old address files, so a shard is ready once it rewrites its own.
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
    """Returns the error for a child that has failed to start."""
    told = last_lines(child.log)
    code = self._processes.ended.get(child)
    if code == UserError.EXIT_CODE:
      return UserError([Problem(x, '', '', '') for x in told.splitlines()])
    return RuntimeError(f'{child.name} did not start:\n{told}')

  def start_others(self) -> None:
    """Releases the held processes, and schedules those that have never started."""
    for place in self.places:
      if place.is_held:
        self._release(place)
      elif not place.started_s:
        place.due_s = time.monotonic()
    self._start_due()

  def attend(self) -> None:
    """Handles the processes that have ended, are due or have stalled."""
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
    """Whether to keep waiting: an island runs or will, or only shards have to finish."""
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
    """Kills the islands that have not joined, because no syncer will answer them."""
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

  def evaluate_on_island(self, *, uses_devices: bool = True) -> None:
    """Evaluates the exported model on island 0's devices, or else on the CPU."""
    processes = self._processes
    for child in processes.running(EVALUATOR):
      processes.kill(child, EXIT_STOPPED)
    path = RunDir(self._workdir).heartbeat(EVALUATOR, 0)
    for on_island in (True, False) if uses_devices else (False,):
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
    """Signals the evaluator to evaluate the exported model, and waits for it."""
    if not self._processes.running(EVALUATOR):
      self._tell('no evaluator is there: the final figures are missing')
    told = False
    deadline = time.monotonic() + EVALUATION_TIMEOUT_S
    while running := self._processes.running(EVALUATOR):
      # Before its first heartbeat, it has no handler and the signal would kill it.
      path = RunDir(self._workdir).heartbeat(EVALUATOR, 0)
      if not told and path.exists():
        told = True
        running[0].process.send_signal(signal.SIGTERM)
      silent_s = self.evaluators[0].silent_s()
      advances = told and silent_s <= EVALUATION_TIMEOUT_S
      if time.monotonic() > deadline and not advances:
        self._tell('the evaluation makes no progress: it is left out')
        return
      self._processes.poll()
      time.sleep(POLL_S)

  def stop_syncers(self, number: int = signal.SIGINT) -> None:
    """Shuts the syncers down gracefully, and waits while they make progress.

    Args:
      number: SIGINT stops the run, and SIGTERM leaves its islands running.
    """
    running = self._processes.running
    there = [x for x in self.syncers if x.child in running(SYNCER)]
    for place in there:
      assert place.child is not None
      # A process that is still starting may have inherited an ignored SIGINT.
      is_up = self._works(place)
      place.child.process.send_signal(number if is_up else signal.SIGTERM)
    asked_s = time.monotonic()
    while there:
      self._processes.poll()
      there = [x for x in there if x.child in running(SYNCER)]
      ages = [x.silent_s() for x in there if not x.is_saving(STOP_TIMEOUT_S)]
      waited_s = time.monotonic() - asked_s
      # A shard that is not saving has been silent for too long since the request.
      if min(waited_s, max(ages, default=0.0)) > STOP_TIMEOUT_S:
        return
      time.sleep(POLL_S)

  def _works(self, place: Place) -> bool:
    """Returns whether an island has joined, or another child has had a heartbeat."""
    if place.role == ISLAND:
      return self._has_joined(place)
    return place.alive is not None and place.alive.age_s() is not None

  def _has_joined(self, place: Place) -> bool:
    return self._view.incarnations.get(place.index, 0) > place.known

  # Processes that have ended.

  def _on_ended(self, child: Child) -> None:
    """Finishes the place of a process, schedules its restart or gives it up."""
    place = next((x for x in self.places if _is_of(child, x)), None)
    code = self._processes.ended[child]
    if place is None or (code == 0 and self._may_be_follower(child, place)):
      return
    place.child, place.is_held = None, False
    if code == 0 and (place.role != ISLAND or self._reason(place) in _OVER):
      place.done = place.role == SYNCER
      return
    self._processes.end_together(child)
    if code == UserError.EXIT_CODE:
      place.refusal = last_lines(child.log, 1) or 'exit code 2'
    if code in (UserError.EXIT_CODE, EXIT_SUPERSEDED):
      # A restart would end in the same way.
      self._give_up(place, child, 'is not started again')
      return
    planned = place.restarts.died(time.monotonic())
    place.due_s = planned.at_s
    if planned.at_s is None:
      self._give_up(
        place, child, f'is given up after {planned.deaths} deaths in a row'
      )
      return
    place.retries = 0
    wait = planned.at_s - time.monotonic()
    reason = self._reason(place) if place.role == ISLAND else ''
    why = f' ({reason})' if code >= 0 and reason else ''
    self._tell(
      f'{place.name}{why} is started again in {wait:.1f} s, death '
      f'{planned.deaths} in a row'
    )

  def _retry_later(self, place: Place, child: Child) -> bool:
    """Schedules an island that has trained, because an outage may pass."""
    if place.role != ISLAND or not self._may_retry:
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

  def _give_up(self, place: Place, child: Child, text: str) -> None:
    """Ends the restarts of a place, unless it is worth retrying later."""
    if not self._retry_later(place, child):
      place.given_up = True
      self._processes.hosts.give_back(place.role, place.index)
      self._tell(f'{place.name} {text}:\n{last_lines(child.log)}')

  def _reason(self, place: Place) -> str:
    """Returns the reason that an island has recorded for its end, or ''."""
    try:
      text = RunDir(self._workdir).outcome(place.index).read_text('utf-8')
      return str(json.loads(text)['reason'])
    except (OSError, ValueError, KeyError, TypeError):
      return ''

  # Processes that have stalled.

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
    """Returns the time that the slowest island may take without finishing a step."""
    rows = self._view.islands.values()
    longest = max((x.get('step_time_s') or 0.0 for x in rows), default=0.0)
    return LEASE_STEPS * longest or self._options.start_timeout_s

  def _hung(self, place: Place) -> str:
    """Returns how a running process has stalled, or '' if it has not."""
    options = self._options
    is_queued = place.child and getattr(place.child.process, 'is_queued', None)
    if place.is_held or is_queued is True:  # Its time has not begun to count.
      place.started_s = time.monotonic()
      return ''
    # A watch dates a change from when it first sees it, so each is asked every time.
    up_s = time.monotonic() - place.started_s
    age_s = place.alive.age_s() if place.alive is not None else None
    if not self._works(place) and place.is_restoring(options.start_timeout_s):
      return ''
    if age_s is None:  # It has not had its first heartbeat.
      is_late = up_s > self._start_timeout_s(place)
      return f'has not come up in {up_s:.0f} s' if is_late else ''
    if place.role == ISLAND:
      return self._hung_island(place, up_s, age_s)
    is_silent = min(age_s, up_s) > options.freeze_s
    if place.role == EVALUATOR:  # Nobody waits for it, and it starts slowly.
      is_silent = age_s > options.start_timeout_s
    if not place.is_saving(options.freeze_s) and is_silent:
      return f'shows no sign of life for {age_s:.0f} s'
    return ''

  def _hung_island(self, place: Place, up_s: float, age_s: float) -> str:
    """Like `_hung`, given the ages of the process and of its last heartbeat."""
    if not self._has_joined(place):  # Arriving parameters renew its heartbeat.
      is_late = age_s > self._start_timeout_s(place)
      return f'has not joined in {up_s:.0f} s' if is_late else ''
    # This is the island's status as the syncer has logged it.
    standing = self._view.standing.get(place.index)
    if standing == 'left' and not place.is_saving(LAST_SAVE_S):
      is_late = age_s > LAST_SAVE_S + self._longest_steps_s()
      return 'has left the run and its last save is stuck' if is_late else ''
    # An island that is only cut off from the syncer still finishes steps.
    is_silent = min(age_s, up_s) > self._options.freeze_s
    if standing == 'lapsed' and is_silent and age_s > self._longest_steps_s():
      return f'has lost its lease and finished no step for {age_s:.0f} s'
    return ''
