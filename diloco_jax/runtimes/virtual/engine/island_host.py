"""An island's process in virtual time."""

import collections
from collections.abc import Callable
import dataclasses
import functools
from typing import Any, NamedTuple

from diloco_jax.chaos import plan
from diloco_jax.protocol import actions as a
from diloco_jax.protocol import invariants
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.island import machine
from diloco_jax.protocol.island import state as i
from diloco_jax.protocol.island.backlog import Backlog
from diloco_jax.protocol.settings import FREE
from diloco_jax.runtimes.virtual.engine import network
from diloco_jax.runtimes.virtual.engine.compute import StepTimes
from diloco_jax.runtimes.virtual.engine.host import ALIVE
from diloco_jax.runtimes.virtual.engine.host import Clock
from diloco_jax.runtimes.virtual.engine.host import Environment
from diloco_jax.runtimes.virtual.engine.host import Host
from diloco_jax.runtimes.virtual.engine.symbolic_backend import IslandContents
from diloco_jax.runtimes.virtual.engine.symbolic_backend import Overlapping

SYNCER = 'syncer'
GOES_OUT_S = 8.0  # what a process has sent still goes out after it stopped


class Saved(NamedTuple):
  """A checkpoint: the machine's part and the arrays."""

  machine: i.Checkpoint
  arrays: Any


class IslandHost(Host):
  """One process of one island. Its successor is another object."""

  def __init__(
    self, world: Environment, index: int, life: int, clock: Clock,
    contents: IslandContents, saved: Saved | None,
  ):  # fmt: skip
    super().__init__(
      world, f'island/{index}', life, clock, machine.react,
      invariants.check_island,
    )  # fmt: skip
    self.index = index
    self.contents = contents
    self._overlapping = contents if isinstance(contents, Overlapping) else None
    self.restored = saved.machine if saved is not None else None
    self.state = self._first_state(saved)
    self.step, self.tokens = self.state.boundary, self.state.tokens
    self.times = StepTimes(
      world.scenario.compute, index, world.kernel.stream(f'steps/{life}')
    )
    self._backlog_of_merges = Backlog(world.settings, self.step)
    self.connection: network.Connection | None = None
    self.begun = False
    self.stopped = ''
    self.spoil: list[str] = []  # how the next contributions are wrong
    self.wild = False  # all are outliers, until it goes back to its anchors
    self.dies_saving = ''
    self.dies_donating = False
    self._waiting = False
    self._plan: a.StepPlan | None = None
    self._told = self.step
    self._since = 0.0
    # With dispatch-ahead: (step, tokens, loss) of the device's queue, and the
    # work that waits for one of these steps.
    self._queue: collections.deque[tuple[int, int, float | None]] = (
      collections.deque()
    )
    self._after_step: dict[int, list[Callable[[], None]]] = {}
    self._blocked = False  # The host waits for the device.
    self._worker_free_at = 0.0
    self._closing = False
    self.perform |= {
      a.Send: self._send,
      a.StepPlan: self._on_plan,
      a.Encode: self._encode,
      a.Stage: self._stage,
      a.DropCapture: lambda action: contents.forget(action.capture),
      a.Begin: self._begin,
      a.GiveSeeds: self._give_seeds,
      a.GiveAnchor: self._give_anchor,
      a.TakeDonation: self._take_donation,
      a.Note: lambda action: None,
      a.Stop: self._stop,
    }
    is_restart = index in world.islands
    self._prepare_s = world.scenario.compute.prepare_s * is_restart

  def _first_state(self, saved: Saved | None) -> i.IslandState:
    settings, scenario = self.world.settings, self.world.scenario
    own: dict[str, Any] = {
      'nonce': f'n{self.life}',
      'samples_per_step': self.contents.batch,
      'borrows': scenario.borrows and self.index not in scenario.own_data,
      'state_size': m.StateSize(
        round(scenario.network.state_ratio * sum(settings.sizes)),
        scenario.network.model_state_size,
      ),
    }
    if data := scenario.data_of(self.index):
      own |= {'data': data, 'borrows': True}
    if self.index < len(scenario.sources):
      own['sources'] = scenario.sources[self.index]
    if self.index < len(scenario.source_keys):
      own['source_keys'] = scenario.source_keys[self.index]
    if saved is not None:
      return i.restored(settings, saved.machine, **own)
    return i.initial(
      settings,
      island=self.index,
      seeds_state=not scenario.has_task,
      makes_start=scenario.makes_start,
      **own,
    )

  # The connection.

  def connect(self) -> None:
    """Try until it is there."""
    if self.stopped or self.connection is not None or self.world.finished:
      return
    if self._prepare_s:
      self._declare(m.PREPARING)
      self.after(self._prepare_s, lambda: self._declare(m.RESTORING))
      self._prepare_s = 0.0
    net = self.world.network
    made = None
    if self.world.syncer.alive:
      made = net.connect(self.index, self)
    if made is None:
      self.after(0.1 + net.uniform(net.settings.retry_s), self.connect)
      return
    self.connection = made
    self.after(
      net.settings.latency_s,
      lambda: made.open and self.feed(a.PeerFound(self.now(), SYNCER)),
    )

  def _declare(self, state: str) -> None:
    if not self.stopped:
      self.feed(a.StateDeclared(self.now(), state))

  def on_lost(self, connection: network.Connection) -> None:
    """This end has noticed that a connection is gone."""

    def noticed() -> None:
      if self.connection is connection:
        self.connection = None
        self.feed(a.PeerLost(self.now(), SYNCER, 'gone'))
        self.after(
          self.world.network.uniform(self.world.network.settings.retry_s),
          self.connect,
        )

    self.do(noticed)

  def receive(
    self, connection: network.Connection, message: m.Message, value: Any
  ) -> None:
    self.do(self._received, connection, message, value)

  def _received(
    self, connection: network.Connection, message: m.Message, value: Any
  ) -> None:
    if self.connection is connection:
      self.feed(a.Received(self.now(), SYNCER, self.take(message, value)))
      if type(message) is m.Pull:
        self._expect_captures()

  def _send(self, action: a.Send) -> None:
    message, value = action.message, None
    if type(message) in network.BULK:
      value = self.values[message.payload]
      if type(message) is m.Contribution:
        if self.wild and self._has_norms(message.fragment):
          self.world.fault(plan.BAD_CONTRIBUTION)
          message, value = spoiled(message, value, 'outlier')
        elif self.spoil:
          message, value = self._spoiled(message, value)
    self.world.network.send(self.connection, network.UP, message, value)

  def _has_norms(self, fragment: int) -> bool:
    """Whether the syncer can tell an outlier; else it would take it in."""
    fragments = self.world.syncer.state.fragments
    if not fragments:
      return False
    settings = self.world.settings
    least = settings.limits.norm_window_min
    has_trained = fragments[fragment].steps >= least * settings.period
    return len(fragments[fragment].norms) >= least or has_trained

  def _spoiled(
    self, message: m.Contribution, value: Any
  ) -> tuple[m.Contribution, Any]:
    if self.spoil[0] == 'stale_base':
      # A wrong base that is newer than the own last merge is no base that
      # anybody could tell from the right one.
      fragments = self.world.syncer.state.fragments
      included = fragments[message.fragment].included if fragments else {}
      own = included.get(message.island)
      if own is None or (own.incarnation, own.version.incarnation) != (
        message.incarnation, message.base.incarnation,
      ):  # fmt: skip
        return message, value
    self.world.fault(plan.BAD_CONTRIBUTION)
    return spoiled(message, value, self.spoil.pop(0))

  # Steps.

  def feed(self, event: a.Event) -> tuple[a.Action, ...]:
    if self.stopped or not self.alive:
      return ()
    self._plan = None
    actions = super().feed(event)
    if self.alive:
      if self._plan is not None:
        self._follow(self._plan)
      elif self._waiting and type(event) is not a.Boundary:
        self._boundary()
    return actions

  def _boundary(self) -> None:
    self.feed(a.Boundary(self.now(), self.step, self.tokens, self._closing))

  def _on_plan(self, action: a.StepPlan) -> None:
    for order in action.adopt:
      self.contents.adopt(order.fragment, order.version)
      self.wild = self.wild and order.version is not None
    for capture in action.capture:
      self.contents.capture(capture.fragment, capture.capture)
    if action.samples is not None:
      self.contents.turn_to(action.samples)
    if action.progress is not None:
      self.contents.follow(action.progress)
    if action.donate:
      self._donate(action.step, action.without_moments)
    if action.save:
      self._save(action.save)
    self._backlog_of_merges.note(action)
    self._plan = action

  def _follow(self, step_plan: a.StepPlan) -> None:
    self._plan = None
    self._waiting = step_plan.wait and self.begun
    if step_plan.stop:
      self.begun = False
      closed = self._closing and not self.state.finished
      self.leave('closed' if closed else 'finished')
    elif self.begun and not step_plan.wait and self.state.phase == i.TRAINING:
      self._dispatch()

  def _begin(self, action: a.Begin) -> None:
    self.contents.begin(action.start)
    if self.begun:
      return
    self.begun = True
    compute = self.world.scenario.compute
    phase = self.world.network.uniform(compute.step_s)
    self.after(phase, self._boundary if action.start.idle else self._dispatch)

  def _dispatch(self) -> None:
    if not self.begun:
      return
    if self.world.settings.shares_budget and self.contents.is_exhausted():
      self._closing = True
      self._boundary()
    elif self.world.scenario.compute.ahead:
      self.after(0.0, self._enqueue)
    else:
      self._start_early(self._run_step(self._step_done))

  def _start_early(self, ends_at: float) -> None:
    """Has the devices begin a step, unless a fault may keep it from ending."""
    if self._overlapping is None or self.crash_in != ALIVE:
      return
    if self.world.is_undisturbed(self.index, ends_at):
      self._overlapping.start_step()
      self._expect_captures()

  def _expect_captures(self) -> None:
    """Queues them behind this step, and so before other islands' next steps."""
    state = self.state
    if self._overlapping is None or not self.alive:
      return
    if self.world.settings.mode == FREE:
      due = [p for p in sorted(state.waiting) if state.held[p].pull is not None]
    else:
      is_due = state.due == self.step + 1
      due = [state.next_slot % len(state.held)] if is_due else []
    for fragment in due:
      self._overlapping.expect_capture(fragment)

  def _run_step(self, done: Callable[[], None]) -> float:
    """Returns when the step is expected to end."""
    self._since = self.kernel.now
    took = self.times.next_s(self.kernel.now)
    compute = self.world.scenario.compute
    if compute.lengthens_steps and self.state.peer:
      speed = min(1.0, compute.speed(self.index))
      took = max(
        took, self._backlog_of_merges.floor_s(self.step, 1, speed) / speed
      )
    self.after(took, done)
    return self._since + took

  def _make_step(self) -> Callable[[], float | None]:
    """Applies the next step to the arrays. The result waits for its loss."""
    self.step += 1
    tokens, loss = self.contents.step(self.step)
    self.tokens += tokens
    steps = self.step - (self.restored.step if self.restored else 0)
    self._closing = steps == self.world.scenario.loop_steps
    if self._overlapping is None:
      return lambda: loss
    return functools.partial(self._overlapping.read_loss, self.step)

  def _enqueue(self) -> None:
    """Dispatches a step; its boundary follows once few enough are left."""
    if not self.begun:
      return
    loss = self._make_step()()
    self._queue.append((self.step, self.tokens, loss))
    if len(self._queue) == 1:
      self._run_step(self._dequeue)
    self._blocked = len(self._queue) > self.world.scenario.compute.ahead
    if not self._blocked:
      self._boundary()

  def _dequeue(self) -> None:
    """The device has finished its oldest step."""
    if stalled := self.times.stalled_for(self.kernel.now):
      self.after(stalled, self._dequeue)
      return
    step, tokens, loss = self._queue.popleft()
    took = self.kernel.now - self._since
    if self._queue:
      self._run_step(self._dequeue)
    for work in self._after_step.pop(step, ()):
      work()
    if self._blocked:
      self._blocked = False
      self._boundary()
    self._finished(step, tokens, took, loss)

  def _step_done(self) -> None:
    if not self.begun:
      return
    stalled = self.times.stalled_for(self.kernel.now)
    if stalled:
      self.after(stalled, self._step_done)
      return
    read_loss = self._make_step()
    took = self.kernel.now - self._since
    finished = (self.step, self.tokens, took)
    lag_s = self.world.scenario.compute.lag_s
    if lag_s:
      self.after(lag_s, self._finished, *finished, read_loss())
      self._boundary()
      return
    self._boundary()  # It starts the next step, so the devices have work.
    self._finished(*finished, read_loss())

  def _finished(
    self, step: int, tokens: int, took: float, loss: float | None
  ) -> None:
    if self.alive and step > self._told:
      self._told = step
      self.feed(a.StepsFinished(self.now(), step, tokens, took, loss))

  def leave(self, reason: str) -> None:
    """Close the books on what is trained, and go politely."""
    # A step whose boundary the machine has not seen is not in its books.
    self._finished(self.state.boundary, self.state.tokens, 0.0, None)
    if self.alive:
      self.feed(a.StopRequested(self.now(), reason))

  def _stop(self, action: a.Stop) -> None:
    self.stopped, self.begun, self._waiting = action.reason, False, False
    self.world.on_stopped(self)
    self.after(GOES_OUT_S, self.die)

  def die(self) -> None:
    """Gone without a word; the other end notices when it notices."""
    if not self.alive:
      return
    self.end()
    self.world.crashed(self)
    if self._overlapping is not None:
      self._overlapping.release(has_finished=self.stopped == 'finished')
      self.values.clear()
    if self.connection is not None:
      self.world.network.end(self.connection)

  # Work that takes time.

  def _encode(self, action: a.Encode) -> None:
    took = self.world.delay(self.world.scenario.compute.encode_s)

    def encoded() -> None:
      made = self.contents.delta(action.fragment, action.capture)
      if made is not None:
        value, healthy = made
        self.feed(
          a.Encoded(
            self.now(), action.fragment, action.capture, self.keep(value),
            took, healthy,
          )
        )  # fmt: skip

    if self._queue:
      waiting = self._after_step.setdefault(self.step, [])
      waiting.append(lambda: self._work(took, encoded))
    else:
      self._work(took, encoded)

  def _work(self, took: float, done: Callable[[], None]) -> None:
    if self.world.scenario.compute.one_worker:
      took += max(0.0, self._worker_free_at - self.kernel.now)
      self._worker_free_at = self.kernel.now + took
    self.after(took, done)

  def _stage(self, action: a.Stage) -> None:
    value = self.values[action.handle]

    def staged() -> None:
      ok = self.contents.stage(action, value)
      self.feed(
        a.Staged(
          self.now(), action.fragment, action.version, action.base,
          action.capture, action.mode, ok,
        )
      )  # fmt: skip

    self._work(self.world.delay(self.world.scenario.compute.stage_s), staged)

  def _give_seeds(self, action: a.GiveSeeds) -> None:
    del action
    handles = tuple(self.keep(x) for x in self.contents.seeds())
    self.after(0.0, lambda: self.feed(a.SeedsReady(self.now(), handles)))

  def _give_anchor(self, action: a.GiveAnchor) -> None:
    value = self.contents.anchor(action.fragment)
    told = action.fragment, action.version
    self.after(
      self.world.delay(self.world.scenario.compute.encode_s),
      lambda: self.feed(a.AnchorReady(self.now(), *told, self.keep(value))),
    )

  def _donate(self, step: int, without_moments: bool) -> None:
    digest, value = self.contents.donation(without_moments)

    def donated() -> None:
      self.feed(a.Donated(self.now(), step, digest, self.keep(value)))
      if self.dies_donating:
        self.world.fault(plan.DONOR_LEAVES)
        self.world.crash_island(self)

    self.after(self.world.delay(self.world.scenario.compute.encode_s), donated)

  def _take_donation(self, action: a.TakeDonation) -> None:
    value = self.values[action.handle]

    def taken() -> None:
      ok = self.contents.take_donation(action.digest, value)
      self.feed(a.DonationTaken(self.now(), ok))

    self.after(self.world.delay(self.world.scenario.compute.stage_s), taken)

  def _save(self, number: int) -> None:
    world = self.world
    saved = Saved(i.checkpoint(self.state), self.contents.save())
    disk = world.disk(self.index)
    took = disk.takes_s(world.scenario.disk.checkpoint_s, self.kernel.now)
    if self.dies_saving:
      kind, self.dies_saving = self.dies_saving, ''
      self.after(took / 2, lambda: self._die_saving(kind))

    def done() -> None:
      ok = not disk.is_full(self.kernel.now)
      if ok:
        world.checkpoints[self.index] = saved
      self.feed(a.CheckpointSaved(self.now(), number, ok))

    self.after(took, done)

  def _die_saving(self, kind: str) -> None:
    self.world.fault(kind)
    if kind == plan.MISSING_CHECKPOINT:
      self.world.checkpoints.pop(self.index, None)
    self.world.crash_island(self)


def spoiled(
  c: m.Contribution, value: Any, how: str
) -> tuple[m.Contribution, Any]:
  """A contribution as an island with a fault would send it."""
  if how == 'layout':
    return dataclasses.replace(c, fingerprint='another'), value
  if how == plan.WRONG_FRAGMENT:
    return dataclasses.replace(c, fragment=c.fragment + 1), value
  if how == 'timeline':
    base = c.base._replace(merges=c.base.merges + 1000)
    return dataclasses.replace(c, base=base), value
  if how == 'stale_base':
    base = c.base._replace(merges=0)
    return dataclasses.replace(c, base=base), value
  return c, ('spoiled', how, value)
