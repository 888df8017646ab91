"""Several syncers, each with a share of the fragments, as one to an island.

Fragment p belongs to shard p mod N, where it is fragment p // N. A shard is a
syncer's machine like any other, with a tape, snapshots and rounds of its own;
an island has one machine for each of them. This module is what the parts of an
island have in common: one step plan, one start, one end. It knows no rule of
the protocol.

The first shard is the coordinator: it says who an island is, which samples are
its own, how it gets its inner state, and when the run ends.
"""

from collections.abc import Iterable
import dataclasses
from typing import Any

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import invariants
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.immutable import Record
from diloco_jax.protocol.island import machine as island
from diloco_jax.protocol.island import state as i
from diloco_jax.protocol.settings import Settings
from diloco_jax.protocol.syncer import tape_reader

FINISHED = 'finished'
_RUN_ENDED = (FINISHED, i.RUN_STOPPED)
_SEPARATOR = ':'


def part(settings: Settings, shard: int) -> Settings:
  """The settings of one shard, from those of the run."""
  if settings.shards == 1:
    return settings
  limits = settings.limits
  if shard:  # checkpoints and inner states go by the coordinator
    limits = dataclasses.replace(limits, donors_max=0, checkpoint_every_s=0.0)
  return dataclasses.replace(
    settings,
    sizes=settings.sizes[shard :: settings.shards],
    # An island that takes one shard for another is refused.
    fingerprint=f'{shard}{_SEPARATOR}{settings.fingerprint}',
    shard=shard,
    limits=limits,
  )


def peer_of(syncer: str, shard: int) -> str:
  """The name of a shard's connection, from that of a single syncer's."""
  return f'{syncer}{_SEPARATOR}{shard}' if shard else syncer


def shard_of(peer: str) -> int:
  """The inverse of `peer_of`."""
  return int(peer.partition(_SEPARATOR)[2] or 0)


class Whole(Record):
  """An island of a run with several shards: a machine for each of them."""

  parts: tuple[i.IslandState, ...]
  found: tuple[str, ...]  # connections that are there; '' for one that is not
  start: m.Start | None = None  # of the coordinator
  begun: bool = False  # every shard has let it start
  waits: bool = False  # lock step: the last boundary said so
  # Why the coordinator ends the run. Until it says so: only a run that has made
  # its steps asks for the last time.
  reason: str = 'steps'
  stopped: bool = False

  # What is not of a fragment is as the coordinator has it.

  @property
  def island(self) -> int:
    return self.parts[0].island

  @property
  def incarnation(self) -> int:
    return self.parts[0].incarnation

  @property
  def peer(self) -> str:
    return self.parts[0].peer

  @property
  def dismissed(self) -> str:
    return self.parts[0].dismissed

  @property
  def entry(self) -> str:
    return self.parts[0].entry

  @property
  def state(self) -> str:
    return self.parts[0].state

  @property
  def global_step(self) -> int:
    return self.parts[0].global_step

  @property
  def held(self) -> tuple[i.Held, ...]:
    """Every fragment of the model, in order."""
    count = len(self.parts)
    total = sum(len(x.held) for x in self.parts)
    return tuple(self.parts[p % count].held[p // count] for p in range(total))

  @property
  def finished(self) -> bool:
    return any(x.finished for x in self.parts)

  @property
  def healthy(self) -> bool:
    return all(x.healthy for x in self.parts)


State = i.IslandState | Whole


def split(state: i.IslandState) -> State:
  """An island that has seen no event, as its run has it: whole or in parts."""
  count = state.settings.shards
  if count == 1:
    return state
  parts = tuple(
    state._replace(
      settings=part(state.settings, shard),
      held=state.held[shard::count],
      seeds_state=False,  # shards always have the task
      borrows=state.borrows and not shard,
      data=None if shard else state.data,
    )
    for shard in range(count)
  )
  return Whole(parts=parts, found=('',) * count)


def checkpoint(state: State) -> i.Checkpoint:
  """See `island_state.checkpoint`; the same for whatever number of shards."""
  if isinstance(state, i.IslandState):
    return i.checkpoint(state)
  return i.checkpoint(state.parts[0]._replace(held=state.held))


def check(old: State, new: State) -> None:
  """The invariants of every part."""
  if isinstance(new, i.IslandState):
    assert isinstance(old, i.IslandState)
    invariants.check_island(old, new)
    return
  assert isinstance(old, Whole)
  for before, after in zip(old.parts, new.parts, strict=True):
    if before is not after:
      invariants.check_island(before, after)


def react(state: State, event: a.Event) -> tuple[State, tuple[a.Action, ...]]:
  """One event in; the next state and what is to be done, out."""
  if isinstance(state, i.IslandState):
    return island.react(state, event)
  if state.stopped:
    return state, ()
  turn = _Turn(state, event.now)
  match event:
    case a.Boundary():
      turn.boundary(event)
    case a.StopRequested(reason='finished'):  # Only some shards may know why.
      for shard in range(turn.count):
        turn.end_with_the_run(shard)
    case a.StepsFinished() | a.StateDeclared() | a.StopRequested():
      for shard in range(turn.count):
        turn.feed(shard, event)
    case a.PeerFound():
      turn.on_found(event.peer)
    case a.PeerLost():
      turn.found[shard_of(event.peer)] = ''
      turn.feed(shard_of(event.peer), event)
    case a.Received():
      if isinstance(event.message, m.Finished):
        turn.on_finished(shard_of(event.peer), event.message.reason)
      turn.feed(shard_of(event.peer), event)
    case a.TimerFired():
      turn.timer(event)
    case a.Encoded() | a.Staged() | a.AnchorReady():
      shard = event.fragment % turn.count
      own = event.fragment // turn.count
      turn.feed(shard, dataclasses.replace(event, fragment=own))
    case _:  # the inner state and checkpoints
      turn.feed(0, event)
  return turn.close()


class _Turn:
  """A Whole in the making, and the actions so far."""

  def __init__(self, state: Whole, now: float):
    self.state = state
    self.now = now
    self.count = len(state.parts)
    self.parts = list(state.parts)
    self.found = list(state.found)
    self.fields: dict[str, Any] = {}
    self.reasons: list[str] = []  # of parts that stop
    self.plans: list[a.StepPlan] = []
    self.actions: list[a.Action] = []

  def feed(self, shard: int, event: a.Event) -> None:
    """One event to one part; what it wants done is kept, in the run's terms."""
    calling = self.parts[0].phase == i.CALLING
    self.parts[shard], actions = island.react(self.parts[shard], event)
    for action in actions:
      self._take(shard, action)
    if calling and self.parts[0].phase == i.JOINING:
      for other in range(1, self.count):
        self.call(other)

  def on_found(self, peer: str) -> None:
    shard = shard_of(peer)
    self.found[shard] = peer
    if shard == 0:
      # The others may have been there before this machine was. To say hello to
      # one that is not does no harm: it is repeated.
      for other in range(1, self.count):
        self.found[other] = self.found[other] or peer_of(peer, other)
    self.call(shard)

  def call(self, shard: int) -> None:
    """A connection is there: say hello, or report.

    An island is known to every shard by what the coordinator has called it, so
    that one is asked first.
    """
    first, mine = self.parts[0], self.parts[shard]
    if not self.found[shard]:
      return
    if shard and mine.phase == i.CALLING and mine.role == m.ISLAND:
      if first.phase == i.CALLING:
        return
      self.parts[shard] = mine._replace(
        wanted=first.island, given=first.incarnation
      )
    self.feed(shard, a.PeerFound(self.now, self.found[shard]))

  def on_finished(self, shard: int, reason: str) -> None:
    """The coordinator's word counts, and that of a shard that was stopped."""
    if shard == 0 or reason not in tape_reader.DONE:
      self.fields['reason'] = reason

  def timer(self, event: a.TimerFired) -> None:
    number, _, name = event.name.partition(_SEPARATOR)
    shard = int(number)
    mine = self.parts[shard]
    if name == 'report' and self.state.waits and mine.state == m.TRAINING:
      # Another shard keeps it from stepping: no reason to lose this lease.
      self.feed(shard, a.StateDeclared(event.now, m.WAITING))
    self.feed(shard, a.TimerFired(event.now, name))

  def boundary(self, event: a.Boundary) -> None:
    """One plan for all: an island waits where a part does."""
    for shard in range(self.count):
      before = len(self.plans)
      self.feed(shard, event)
      if len(self.plans) == before:  # it has stopped
        self.plans.append(a.StepPlan(step=event.step, stop=True))
    plans, self.plans = self.plans, []
    stop = all(x.stop for x in plans)
    # A step after one shard's final merges would be lost to its fragments.
    ending = any(x.finished and x.settings.stops_by_steps for x in self.parts)
    waits = not stop and (ending or any(x.wait for x in plans))
    self.fields['waits'] = waits
    plan = a.StepPlan(
      step=event.step,
      adopt=tuple(order for x in plans for order in x.adopt),
      capture=tuple(order for x in plans for order in x.capture),
      stop=stop,
      wait=waits,
      donate=any(x.donate for x in plans),
      without_moments=plans[0].without_moments,
      save=max(x.save for x in plans),
      samples=plans[0].samples,
      progress=plans[0].progress,
    )
    # What follows a capture follows it here too.
    self.actions.insert(0, plan)

  def _take(self, shard: int, action: a.Action) -> None:
    match action:
      case a.StepPlan():
        self.plans.append(
          dataclasses.replace(
            action,
            adopt=tuple(self._placed(shard, action.adopt)),
            capture=tuple(self._placed(shard, action.capture)),
          )
        )
      case a.Encode() | a.Stage() | a.DropCapture() | a.GiveAnchor():
        place = action.fragment * self.count + shard
        self.actions.append(dataclasses.replace(action, fragment=place))
      case a.SetTimer():
        name = f'{shard}{_SEPARATOR}{action.name}'
        self.actions.append(a.SetTimer(name, action.at))
      case a.Note():
        fields = (*action.fields, ('shard', shard))
        self.actions.append(a.Note(action.kind, fields))
      case a.Begin():
        if shard == 0:
          self.fields['start'] = action.start
      case a.Stop():
        self.reasons.append(action.reason)
      case a.Send(message=m.Report()):
        self.actions.append(action)
        self._tell_of_end(shard, action.peer)
      case _:
        self.actions.append(action)

  def _placed(self, shard: int, orders: Iterable[Any]) -> Iterable[Any]:
    for order in orders:
      yield order._replace(fragment=order.fragment * self.count + shard)

  def _tell_of_end(self, shard: int, peer: str) -> None:
    """With each report, until this shard ends too.

    Lock step ends by itself where every island has made all its steps; to be
    told then could cut off a slot that is not open yet.
    """
    first, mine = self.parts[0], self.parts[shard]
    if mine.draining or mine.finished or 0 <= mine.stop_step <= mine.boundary:
      return
    reason = self.fields.get('reason', self.state.reason)
    cut = reason not in tape_reader.DONE  # a shard was told to end
    if cut or first.finished or any(x.draining for x in self.parts):
      ending = m.Ending(
        island=mine.island, incarnation=mine.incarnation, reason=reason
      )
      self.actions.append(a.Send(peer, ending))

  def _give_up_joining(self) -> None:
    """The run is over before every shard has let it start."""
    if self.state.begun or self.parts[0].role != m.ISLAND:
      return
    if any(x.finished for x in self.parts):
      for shard in range(self.count):
        self.end_with_the_run(shard)

  def _leave_the_lost(self) -> None:
    """A run that was stopped has no more for a shard that is not there.

    Else this island would train on, and end the run when it is taken up.
    """
    reason = self.fields.get('reason', self.state.reason)
    if reason in tape_reader.DONE or not any(x.finished for x in self.parts):
      return
    for shard, mine in enumerate(self.parts):
      there = self.found[shard] or mine.finished
      if not there and mine.phase != i.STOPPED:
        self.end_with_the_run(shard)

  def end_with_the_run(self, shard: int) -> None:
    reason = next((x.dismissed for x in self.parts if x.dismissed), FINISHED)
    self.feed(shard, a.StopRequested(self.now, reason))

  def close(self) -> tuple[Whole, tuple[a.Action, ...]]:
    self._give_up_joining()
    self._leave_the_lost()
    self._stop_together()
    # Those of parts that are joining or follow Θ: nothing else is under way.
    self.actions[:0] = self.plans
    start = self.fields.get('start', self.state.start)
    ready = all(x.phase == i.TRAINING for x in self.parts)
    if start is not None and ready and not self.state.begun:
      self.fields['begun'] = True
      self.actions.append(a.Begin(start))
    state = self.state._replace(
      parts=tuple(self.parts), found=tuple(self.found), **self.fields
    )
    return state, tuple(self.actions)

  def _stop_together(self) -> None:
    """A shard that has finished is done; any other end is everyone's."""
    while self.reasons:
      reason = self.reasons[0]
      going = [x for x in self.parts if x.phase != i.STOPPED]
      # Who has not been told its name finds nobody to tell it.
      calling = self.parts[0].phase == i.STOPPED
      if not going:
        self.fields['stopped'] = True
        self.actions.append(a.Stop(reason))
        return
      told = [
        shard
        for shard, x in enumerate(self.parts)
        if x.phase != i.STOPPED
        and (reason not in _RUN_ENDED or (calling and x.phase == i.CALLING))
      ]
      if not told:
        return
      for shard in told:
        self.feed(shard, a.StopRequested(self.now, reason))
