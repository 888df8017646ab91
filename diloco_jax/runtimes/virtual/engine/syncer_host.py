"""The syncer's process in virtual time."""

import math
from typing import Any

from diloco_jax.chaos import plan
from diloco_jax.protocol import actions as a
from diloco_jax.protocol import invariants
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.settings import TERMINATED
from diloco_jax.protocol.syncer import machine
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer import tape_reader
from diloco_jax.runtimes.virtual.engine import network
from diloco_jax.runtimes.virtual.engine.disk import Snapshot
from diloco_jax.runtimes.virtual.engine.host import Clock
from diloco_jax.runtimes.virtual.engine.host import Environment
from diloco_jax.runtimes.virtual.engine.host import Host
from diloco_jax.runtimes.virtual.engine.symbolic_backend import SyncerContents
from diloco_jax.runtimes.virtual.engine.symbolic_backend import Theta


class SyncerHost(Host):
  """One process of the syncer."""

  def __init__(
    self, world: Environment, life: int, clock: Clock, contents: SyncerContents
  ):
    super().__init__(
      world, 'syncer', life, clock, machine.react, invariants.check_syncer
    )
    self.contents = contents
    self.dies_taping = ''
    self._ahead: dict[int, m.Version] = {}  # merged in this life
    self.perform |= {
      a.Send: self._send,
      a.Note: self._note,
      a.WriteTape: self._write,
      a.Inspect: self._inspect,
      a.Merge: self._merge,
      a.TakeSeeds: self._take_seeds,
      a.TakeAnchor: self._take_anchor,
      a.Restore: self._restore,
      a.SaveSnapshot: self._save,
      a.Export: self._export,
      a.Stop: self._stop,
    }

  def begin(self, memory: tape_reader.Memory | None = None) -> None:
    """Reads what earlier lives have left, unless that is given, and starts."""
    world, snapshot = self.world, self.world.snapshot
    if self.life and memory is None:
      memory = tape_reader.read_tape(world.settings, world.tape.read())
    incarnation = 1 if memory is None else memory.incarnation + 1
    old = machine.initial(
      world.settings,
      incarnation=incarnation,
      has_task=world.scenario.has_task,
      memory=memory,
      snapshot=snapshot.held if snapshot is not None else None,
    )
    self.state, actions = machine.begin(old, self.now())
    world.watched(self, old, None, self.state, actions)
    self.perform_all(actions)
    if old.phase == s.SEEDING and world.scenario.has_task:
      self.after(0.1, lambda: self._seeded(None))

  def terminate(self) -> None:
    """Delivers SIGTERM."""
    self.feed(a.StopRequested(self.now(), TERMINATED))

  def _stop(self, action: a.Stop) -> None:
    del action
    if self.state.is_preempted:  # The process flushes its tape and exits.
      self.world.tape.sync(len(self.world.tape.lines))
      self.world.crash_syncer()

  def _fire(self, action: a.SetTimer) -> None:
    if action.name == 'tick' and (tick := self._tick_after_idling()):
      self.kernel.at(tick.now, self.do, self.feed, tick)
    else:
      super()._fire(action)

  def _tick_after_idling(self) -> a.TimerFired | None:
    """Returns the last tick before an empty pool changes, if none has an effect."""
    now, tick_s = self.kernel.now, self.world.settings.limits.tick_s
    is_empty = self.world.scenario.pool and not any(
      x.alive for x in self.world.islands.values()
    )
    idle_s = self.kernel.next_at - now
    if not (is_empty and 2 * tick_s < idle_s < math.inf and self.now() == now):
      return None
    last = now + tick_s * (math.ceil(idle_s / tick_s) - 1)
    tick = a.TimerFired(last, machine.TICK_AFTER_IDLING)
    # A deadline that has passed at an earlier tick has also passed at this one.
    state, actions = machine.react(self.state, tick)
    is_same = state._replace(now=self.state.now) == self.state
    return tick if is_same and len(actions) == 1 else None

  # Messages.

  def receive(
    self, connection: network.Connection, message: m.Message, value: Any
  ) -> None:
    self.do(self._received, connection.name, message, value)

  def _received(self, peer: str, message: m.Message, value: Any) -> None:
    self.feed(a.Received(self.now(), peer, self.take(message, value)))

  def on_progress(
    self, connection: network.Connection, message: m.Message
  ) -> None:
    if not self.stands:  # A process that stands still polls nothing.
      self.do(self.feed, a.Transferring(self.now(), connection.name, message))

  def on_undelivered(
    self, connection: network.Connection, message: m.Broadcast
  ) -> None:
    if connection.open and not self.stands:
      event = a.Undelivered(self.now(), ((connection.name, message),))
      self.do(self.feed, event)

  def _send(self, action: a.Send) -> None:
    message, value = action.message, None
    if type(message) in network.BULK:
      value = self.values[message.payload]
      if isinstance(message, m.Broadcast):
        value = self.contents.payload(value, message)
    net = self.world.network
    net.send(
      net.connections.get(action.peer), network.DOWN, message, value
    )  # fmt: skip

  # The tape.

  def _note(self, action: a.Note) -> None:
    self.world.tape.append(self.now(), action.kind, action.fields)

  def _write(self, action: a.WriteTape) -> None:
    world = self.world
    kind = action.key.partition(':')[0]
    count = world.tape.append(self.now(), kind, action.fields)
    if kind == 'merge' and self.dies_taping:
      self._die_taping()
      return
    disk = world.disk(plan.SYNCER)
    took = disk.takes_s(world.scenario.disk.tape_s, self.kernel.now)
    self.after(took, self._written, action.key, count)

  def _written(self, key: str, count: int) -> None:
    full_s = self.world.disk(plan.SYNCER).full_until - self.kernel.now
    if full_s > 0:  # a line waits for room
      self.after(full_s, self._written, key, count)
      return
    self.world.tape.sync(count)
    self.feed(a.TapeWritten(self.now(), key))

  def _die_taping(self) -> None:
    kind, self.dies_taping = self.dies_taping, ''
    self.world.fault(kind)
    tape = self.world.tape
    if kind == plan.TAPE_WITHOUT_MERGE:
      tape.sync(len(tape.lines))
    self.world.crash_syncer(keep=0)

  # Arrays.

  def _seeded(self, values: list[Any] | None) -> None:
    made = self.contents.seed(values)
    self.feed(a.Seeded(self.now(), *self._told(made)))

  def _told(self, made: list[Theta]) -> tuple[tuple[str, ...], tuple[int, ...]]:
    return tuple(x.digest for x in made), tuple(
      self.keep(x.value) for x in made
    )

  def _take_seeds(self, action: a.TakeSeeds) -> None:
    values = [self.values[x] for x in action.handles]
    self.after(0.1, lambda: self._seeded(values))

  def _inspect(self, action: a.Inspect) -> None:
    value = self.values[action.handle]

    def inspected() -> None:
      reason, norm = self.contents.inspect(action.fragment, value)
      self.feed(
        a.Inspected(
          self.now(), action.round, action.island, action.incarnation, reason,
          norm,
        )
      )  # fmt: skip

    self.after(self.world.delay(self.world.scenario.compute.stage_s), inspected)

  def _merge(self, action: a.Merge) -> None:
    values = [self.values[x.handle] for x in action.inputs]
    took = self.world.delay(self.world.scenario.compute.merge_s)

    def merged() -> None:
      made = self.contents.merge(action, values)
      self._ahead[action.fragment] = action.version
      self.feed(
        a.Merged(
          self.now(), action.round, made.digest_f32, made.digest,
          self.keep(made.value), took, self.world.scenario.difference_ratio,
        )
      )  # fmt: skip

    self.after(took, merged)

  def _take_anchor(self, action: a.TakeAnchor) -> None:
    value = self.values[action.handle]

    def taken() -> None:
      ok = self.contents.take_anchor(action, value)
      self.feed(a.AnchorTaken(self.now(), action.fragment, action.version, ok))

    self.after(self.world.delay(self.world.scenario.compute.stage_s), taken)

  def _restore(self, action: a.Restore) -> None:
    def restored() -> None:
      made = self.contents.restore(action.orders)
      self.feed(a.Restored(self.now(), *self._told(made)))

    self.after(self.world.delay(self.world.scenario.disk.snapshot_s), restored)

  def stored_versions(
    self, committed: tuple[m.Version, ...]
  ) -> tuple[m.Version, ...]:
    """Returns the versions of the arrays, which may be ahead of the durable ones."""
    return tuple(self._ahead.get(p, x) for p, x in enumerate(committed))

  def _save(self, action: a.SaveSnapshot) -> None:
    world = self.world
    digests, arrays = self.contents.save()
    versions = self.stored_versions(action.versions)
    saved = Snapshot(tuple(zip(versions, digests, strict=True)), arrays)
    disk = world.disk(plan.SYNCER)

    def done() -> None:
      ok = not disk.is_full(self.kernel.now)
      if ok:
        world.snapshot = saved
      self.feed(
        a.SnapshotSaved(
          self.now(), action.number, ok, versions if ok else ()
        )
      )  # fmt: skip

    took = disk.takes_s(world.scenario.disk.snapshot_s, self.kernel.now)
    self.after(took, done)

  def _export(self, action: a.Export) -> None:
    del action

    def exported() -> None:
      # Whoever takes the run up again finds everything that was merged.
      digests, arrays = self.contents.save()
      versions = tuple(x.version for x in self.state.fragments)
      held = tuple(zip(versions, digests, strict=True))
      self.world.snapshot = Snapshot(held, arrays)
      self.feed(a.Exported(self.now(), self.contents.export()))

    self.after(0.1, exported)
