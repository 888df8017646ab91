"""A syncer, its islands, their links and disks, in virtual time.

The machines of `protocol/` run as they are. The scenario says how long things
take and what goes wrong; observers are told of every event.
"""

from collections.abc import Callable, Sequence
import math
from typing import Any, Protocol

from diloco_jax.chaos import plan
from diloco_jax.protocol import actions as a
from diloco_jax.protocol.syncer import state as s
from diloco_jax.runtimes.virtual.engine import symbolic_backend
from diloco_jax.runtimes.virtual.engine.disk import Disk
from diloco_jax.runtimes.virtual.engine.disk import Snapshot
from diloco_jax.runtimes.virtual.engine.disk import TapeFile
from diloco_jax.runtimes.virtual.engine.fault_injection import Striker
from diloco_jax.runtimes.virtual.engine.host import Clock
from diloco_jax.runtimes.virtual.engine.host import Host
from diloco_jax.runtimes.virtual.engine.island_host import IslandHost
from diloco_jax.runtimes.virtual.engine.island_host import Saved
from diloco_jax.runtimes.virtual.engine.kernel import Kernel
from diloco_jax.runtimes.virtual.engine.kernel import collecting_rarely
from diloco_jax.runtimes.virtual.engine.network import Network
from diloco_jax.runtimes.virtual.engine.observer import Observer
from diloco_jax.runtimes.virtual.engine.pool import Pool
from diloco_jax.runtimes.virtual.engine.restart import Moment
from diloco_jax.runtimes.virtual.engine.restart import Restart
from diloco_jax.runtimes.virtual.engine.scenario import Scenario
from diloco_jax.runtimes.virtual.engine.syncer_host import SyncerHost

SLICE_S = 5.0
CALLBACKS_MAX = 2_000_000  # of one run: a storm of messages ends here
RELAUNCH_S = 3.0


class Contents(Protocol):
  """Makes the arrays behind each process."""

  def island(
    self, index: int, saved: Any | None
  ) -> symbolic_backend.IslandContents: ...

  def syncer(self, saved: Any | None) -> symbolic_backend.SyncerContents: ...


class Timing:
  """Handles only."""

  def __init__(self, scenario: Scenario):
    self._scenario = scenario
    self._slopes = dict(enumerate(scenario.compute.loss_slopes))

  def island(
    self, index: int, saved: Any | None
  ) -> symbolic_backend.IslandContents:
    return symbolic_backend.TimingIsland(
      self._scenario.settings.fragments, saved, self._slopes.get(index)
    )

  def syncer(self, saved: Any | None) -> symbolic_backend.SyncerContents:
    return symbolic_backend.TimingSyncer(self._scenario, saved)


class World:
  """One simulated run."""

  def __init__(
    self,
    scenario: Scenario,
    observers: Sequence[Observer] = (),
    contents: Contents | None = None,
    on_fault: Callable[[Any, str], None] | None = None,
    restart: Restart | None = None,
  ):
    """Starts the run, or with `restart` continues it from a saved moment."""
    self.scenario = scenario
    self.settings = scenario.settings
    self.observers = tuple(observers)
    self.events = 0
    self.faults: dict[str, int] = {}
    self.kernel = Kernel(scenario.seed)
    self.kernel.now = self._began_at = restart.moment.now if restart else 0.0
    self._rng = self.kernel.stream('delays')
    self._on_fault = on_fault
    self._contents = contents or Timing(scenario)
    self.network = Network(
      scenario.network,
      self.kernel,
      scenario.settings.sizes,
      self.fault,
      scenario.history,
    )
    self.network.tell_syncer = self._tell_syncer
    self.network.on_progress = lambda *args: self.syncer.on_progress(*args)
    self.network.on_undelivered = lambda *x: self.syncer.on_undelivered(*x)
    self.tape = TapeFile()
    self.snapshot: Snapshot | None = restart and restart.snapshot
    self._disks: dict[int, Disk] = {}
    self.checkpoints: dict[int, Saved] = {}  # the newest of each island
    self._lives = 0
    self._syncer_clock = self._clock()
    self.islands: dict[int, IslandHost] = {}  # the newest process of each
    self.striker = Striker(self)
    self.pool = Pool(self)
    self.syncer = self._new_syncer(0 if restart is None else 1)
    if restart is None:
      self._start()
    else:
      self._restart(restart)

  def _new_syncer(self, life: int) -> SyncerHost:
    saved = self.snapshot.arrays if self.snapshot else None
    host = SyncerHost(
      self, life, self._syncer_clock, self._contents.syncer(saved)
    )
    self.network.to_syncer = host.receive
    return host

  def _start(self) -> None:
    self.syncer.begin()
    self.pool.schedule()
    for index in range(self.settings.islands):
      if index not in self.striker.late and not self.scenario.pool:
        self.launch(index)
    self.striker.schedule()

  # Saving and restarting.

  def moment(self) -> Moment:
    """Returns what a restart needs besides the syncer's and the islands' states."""
    down = {k: x for k, x in self.islands.items() if not x.alive or x.stopped}
    gone = self.striker.away | self.pool.vacant
    relaunched = (
      dict.fromkeys(down.keys() - gone, (self.kernel.now, True))
      | self.striker.returns
    )
    return Moment(
      now=self.kernel.now,
      lives=self._lives,
      running=tuple(sorted(self.islands.keys() - down.keys())),
      returns=tuple((k, *x) for k, x in sorted(relaunched.items())),
      away=tuple(sorted(self.striker.away)),
      delivered=dict(self.network.delivered),
    )

  def _restart(self, restart: Restart) -> None:
    moment = restart.moment
    self._lives = moment.lives
    self.network.delivered.update(moment.delivered)
    self.tape.earlier = restart.lines
    self.syncer.begin(restart.memory)
    cut_off = {
      x.target
      for x in self.striker.under_way(moment.now)
      if x.kind != plan.STRAGGLER
    }
    returning = tuple(x for x in moment.running if x not in cut_off)
    self.syncer.feed(a.Resumed(self.syncer.now(), returning))
    self.pool.schedule(after=moment.now)
    for index in moment.running:
      # Each state is freed once its island has a copy.
      host = self._launch(index, restart.checkpoints.pop(index, None))
      if host.restored is not None:
        self.checkpoints[index] = Saved(host.restored, host.contents.save())
      host.after(0.0, host.connect)
    self.checkpoints.update(restart.checkpoints)
    self.striker.away.update(moment.away)
    for fields in moment.returns:
      self.striker.return_at(*fields)
    self.striker.schedule(after=moment.now)

  # Chance.

  def delay(self, mean: float) -> float:
    return self._rng.uniform(0.0, 2 * mean) if self.scenario.jitter else mean

  def _clock(self) -> Clock:
    most = self.scenario.clocks_differ_s
    reads = self._rng.uniform(0.0, most) if most else self.kernel.now
    return Clock(self.kernel, reads)

  # Watching.

  def watched(
    self, host: Host, old: Any, event: Any, new: Any,
    actions: tuple[a.Action, ...],
  ) -> None:  # fmt: skip
    self.events += 1
    for observer in self.observers:
      observer.on_react(self, host.who, host.life, old, event, new, actions)

  def fault(self, kind: str) -> None:
    """A fault strikes now."""
    self.faults[kind] = self.faults.get(kind, 0) + 1
    if self._on_fault is not None:
      self._on_fault(self, kind)

  def is_undisturbed(self, index: int, until: float) -> bool:
    """Returns whether an island keeps its machine and has no new fault until then."""
    has_machine = until < self.pool.ends_at.get(index, math.inf)
    return has_machine and not self.striker.strikes(index, until)

  def crashed(self, host: Host) -> None:
    for observer in self.observers:
      observer.on_crash(self, host.who)

  # Machines.

  def disk(self, index: int) -> Disk:
    if index not in self._disks:
      self._disks[index] = Disk(
        self.scenario.disk, self.kernel.stream(f'disk/{index}')
      )
    return self._disks[index]

  def launch(self, index: int, *, from_checkpoint: bool = False) -> IslandHost:
    """Start a process of an island, which replaces the one before it."""
    saved = self.checkpoints.get(index) if from_checkpoint else None
    # Contents leave out the arrays of a checkpoint that no planned fault needs.
    is_whole = saved is not None and saved.arrays is not None
    host = self._launch(index, saved if is_whole else None)
    host.after(self.network.uniform(1.0), host.connect)
    return host

  def _launch(self, index: int, saved: Saved | None) -> IslandHost:
    self._lives += 1
    contents = self._contents.island(index, saved.arrays if saved else None)
    host = IslandHost(self, index, self._lives, self._clock(), contents, saved)
    self.islands[index] = host
    for observer in self.observers:
      observer.on_start(self, host.who)
    return host

  def crash_island(self, host: IslandHost) -> None:
    """It dies, and comes back if it has no successor yet."""
    host.die()
    if self.islands[host.index] is host:
      self.kernel.after(RELAUNCH_S, lambda: self._relaunch(host))

  def crash_syncer(self, keep: int | None = None) -> None:
    """The syncer dies; so many lines beyond the durable ones are on disk."""
    if not self.syncer.alive or self.finished:
      return
    self.syncer.end()
    self.crashed(self.syncer)
    pending = len(self.tape.lines) - self.tape.durable
    self.tape.crash(self._rng.randint(0, pending) if keep is None else keep)
    for connection in list(self.network.connections.values()):
      self.network.end(connection)
    self.kernel.after(self.striker.outage_s(), self._restart_syncer)

  def _restart_syncer(self) -> None:
    self.syncer = self._new_syncer(self.syncer.life + 1)
    for observer in self.observers:
      observer.on_start(self, 'syncer')
    self.syncer.begin()
    # Whoever was told that the run is at its end may be needed again.
    for host in list(self.islands.values()):
      if host.stopped == 'finished' and host.index not in self.striker.away:
        self.kernel.after(RELAUNCH_S, lambda x=host: self._relaunch(x))

  def _tell_syncer(self, connection: Any) -> None:
    syncer = self.syncer
    if not self.finished:
      syncer.do(
        lambda: syncer.feed(a.PeerLost(syncer.now(), connection.name, 'gone'))
      )

  def on_stopped(self, host: IslandHost) -> None:
    """A process that stopped for no good reason is started again."""
    if host is not self.islands[host.index] or host.stopped in (
      'finished',
      'closed',
    ):
      return
    if host.index in self.striker.away:
      return
    self.kernel.after(RELAUNCH_S, lambda: self._relaunch(host))

  def _relaunch(self, host: IslandHost) -> None:
    if host.index in self.pool.vacant:
      return
    if self.islands[host.index] is host and not self.finished:
      self.launch(host.index, from_checkpoint=True)

  # Running.

  @property
  def finished(self) -> bool:
    state = self.syncer.state
    return bool(state.phase == s.FINISHED and not state.is_preempted)

  def run(self, until: float) -> None:
    self.kernel.run(until, CALLBACKS_MAX)

  def run_to_end(self) -> None:
    """Until the run is over, or for so long that it must be stuck."""
    until = self._began_at - self._began_at % SLICE_S
    deadline_s = self._began_at + self.scenario.deadline_s
    with collecting_rarely():
      while not self.finished and until < deadline_s:
        until += SLICE_S
        self.run(until)
      if self.finished:
        self.run(until + 60.0)  # whoever is still there hears of it
