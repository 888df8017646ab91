"""The syncer's state machine: (state, event) -> (state, actions).

The rules are in the modules beside it. This one routes each event to its rule,
starts a run (rule 8), and discounts time in which the syncer itself was paused.
"""

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol import sample_ranges
from diloco_jax.protocol.syncer import admission
from diloco_jax.protocol.syncer import broadcasts
from diloco_jax.protocol.syncer import budget
from diloco_jax.protocol.syncer import drain
from diloco_jax.protocol.syncer import membership
from diloco_jax.protocol.syncer import merging
from diloco_jax.protocol.syncer import pacing
from diloco_jax.protocol.syncer import presence
from diloco_jax.protocol.syncer import reports
from diloco_jax.protocol.syncer import rounds
from diloco_jax.protocol.syncer import shutdown
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer import vacancies
from diloco_jax.protocol.syncer.data import epochs
from diloco_jax.protocol.syncer.data import samples
from diloco_jax.protocol.syncer.guard import deviation
from diloco_jax.protocol.syncer.guard import quarantine
from diloco_jax.protocol.syncer.recovery import asking
from diloco_jax.protocol.syncer.recovery import fetching
from diloco_jax.protocol.syncer.recovery import members
from diloco_jax.protocol.syncer.recovery import record
from diloco_jax.protocol.syncer.recovery import reopening
from diloco_jax.protocol.syncer.recovery import rollback
from diloco_jax.protocol.syncer.recovery import snapshots
from diloco_jax.protocol.syncer.recovery import state_transfer
from diloco_jax.protocol.syncer.turn import Turn
from diloco_jax.protocol.syncer.unequal import progress
from diloco_jax.protocol.syncer.unequal import speeds
from diloco_jax.protocol.syncer.unequal import transfers
from diloco_jax.protocol.syncer.unequal import uploads

# The name of a tick that follows others which its driver has left out, because they
# would have changed nothing.
TICK_AFTER_IDLING = 'tick_after_idling'


def make_good(turn: Turn, away_s: float) -> None:
  """Move everything that others are waited for until by `away_s` seconds."""
  for index, island in list(turn.islands.items()):
    presence.postpone(turn, island, away_s)
    reports.time_state_from(turn, index, island.report.state_since + away_s)
  for round_id, rnd in list(turn.rounds.items()):
    turn.round(round_id, timeout_at=rnd.timeout_at + away_s)
  drain.set_deadline(turn, turn.state.drain.ends_at + away_s)
  record.postpone(turn, away_s)
  turn.note('stood_still', away_s=round(away_s, 3))


State = s.SyncerState
initial = s.initial


def react(state: State, event: a.Event) -> tuple[State, tuple[a.Action, ...]]:
  """One event in; the next state and what is to be done, out."""
  if state.phase == s.FINISHED:
    return state, ()
  turn = Turn(state, event.now)
  away_s = turn.now - state.now
  if away_s > turn.limits.standstill_s:  # it ticks more often than that
    if event != a.TimerFired(event.now, TICK_AFTER_IDLING):
      make_good(turn, away_s)
  match event:
    case a.Received() if state.is_preempted:  # Its successor will answer.
      turn.release(getattr(event.message, 'payload', 0))
    case a.Received():
      _on_message(turn, event.peer, event.message)
    case a.TimerFired():
      _on_timer(turn, event.name)
    case a.Transferring():
      transfers.on_transferring(turn, event.peer, event.message)
    case a.Undelivered():
      transfers.on_undelivered(turn, event)
      return turn.close()  # This event makes nothing due.
    case a.PeerLost():
      membership.on_peer_lost(turn, event.peer)
    case a.Seeded():
      _on_seeded(turn, event)
    case a.Inspected():
      rounds.on_inspected(turn, event)
    case a.Merged():
      merging.on_merged(turn, event)
    case a.TapeWritten():
      _on_tape_written(turn, event.key)
    case a.Exported():
      shutdown.on_exported(turn, event.digest)
    case a.AnchorTaken():
      fetching.on_anchor_taken(turn, event)
    case a.Restored():
      reopening.on_restored(turn, event)
    case a.SnapshotSaved():
      snapshots.on_saved(turn, event)
    case a.Resumed():
      membership.expect_returning(turn, event.islands)
    case a.Revoked():
      epochs.on_revoked(turn, event.islands)
    case a.EndedElsewhere():
      shutdown.on_ended_elsewhere(turn, event.reason)
    case a.StopRequested():
      shutdown.interrupt(turn, event.reason)
    case _:
      raise TypeError(f'not an event of the syncer: {event!r}')
  # A transfer's progress only postpones deadlines, and it is a frequent event.
  if not isinstance(event, a.Transferring):
    _proceed(turn, event)
  return turn.close()


def _proceed(turn: Turn, event: a.Event) -> None:
  """Does whatever an event has made due."""
  if turn.state.phase == s.RECOVERING:
    fetching.proceed(turn)
    return
  quarantine.begin(turn)
  if turn.state.phase in (s.OPEN, s.DRAINING):
    budget.count(turn)
  shutdown.maybe_drain(turn)
  if isinstance(event, a.Received) and isinstance(event.message, m.Report):
    budget.on_report(turn, event.message.island)
    if turn.settings.tells_progress and turn.state.phase == s.OPEN:
      progress.on_report(turn, event.message.island)
      if turn.settings.pools:
        uploads.request_due(turn)
    elif turn.state.steps.is_shared and event.message.shares_budget:
      progress.on_report(turn, event.message.island)
  rounds.open_due(turn)
  if turn.state.phase != s.OPEN:
    shutdown.maybe_export(turn)
    shutdown.maybe_stop(turn)


def begin(state: State, now: float) -> tuple[State, tuple[a.Action, ...]]:
  """The first actions of a syncer, before any event."""
  turn = Turn(state, now)
  settings = turn.settings
  branch = {
    'first_step': settings.first_step,
    'first_tokens': settings.first_tokens,
  }
  turn.note(
    'run_started',
    config_hash=settings.config_hash,
    islands=settings.islands,
    fragments=settings.fragments,
    sizes=settings.sizes,
    period=settings.period,
    stride=settings.stride,
    overlap=settings.overlap,
    steps=settings.steps,
    mode=settings.mode,
    adopt=settings.adopt,
    incarnation=state.incarnation,
    lanes=settings.lanes,
    first_lanes=settings.first_lanes,
    **(branch if settings.branch_point else {}),
  )
  if state.phase == s.RECOVERING:
    asking.begin(turn)
    budget.count(turn)
  elif state.recovering is not None:
    members.remember(turn)
    budget.count(turn)
    record.end(turn)
    shutdown.on_returned(turn)
  turn.act(a.SetTimer('tick', turn.now + turn.limits.tick_s))
  return turn.close()


def _on_message(turn: Turn, peer: str, message: m.Message) -> None:
  match message:
    case m.Hello():
      admission.on_hello(turn, peer, message)
    case m.AskConfig():
      admission.on_ask_config(turn, peer, message)
    case m.Leave():
      membership.on_leave(turn, message)
    case m.Ending():
      shutdown.on_told(turn, message.reason)
    case m.Report() if rollback.is_forgotten(turn, message):
      rollback.ask_to_rejoin(turn, peer, message)
    case _ if turn.state.phase == s.RECOVERING:
      asking.on_message(turn, peer, message)
    case _ if admission.is_outdated(turn, message):
      admission.on_outdated(turn, peer, message)
    case m.Report():
      samples.on_taken(turn, message)
      membership.on_report(turn, peer, message)
      # A report may have made an island eligible for a pull.
      for rnd, _ in turn.awaiting(message.island, s.PENDING):
        rounds.ask_members(turn, rnd.id)
    case m.Contribution():
      samples.on_taken(turn, message)
      rounds.on_contribution(turn, message)
    case m.Declined():
      rounds.on_declined(turn, message)
    case m.Revert():
      quarantine.on_reverted(turn, message)
    case m.Seed():
      _on_seed(turn, message)
    case m.Donation():
      state_transfer.on_donation(turn, message)
    case m.Anchors() | m.AnchorValue():  # the recovery is over
      turn.release(getattr(message, 'payload', 0))
    case _:
      raise TypeError(f'not a message to the syncer: {message!r}')


def _on_timer(turn: Turn, name: str) -> None:
  if name in ('tick', TICK_AFTER_IDLING):
    if turn.state.phase == s.RECOVERING:
      asking.ask_all(turn)
    elif not turn.state.is_preempted:
      _tick(turn)
    turn.act(a.SetTimer('tick', turn.now + turn.limits.tick_s))
  elif name.startswith('grace:'):
    round_id = m.RoundId(turn.state.incarnation, int(name[6:]))
    rounds.evaluate(turn, round_id)
  else:
    raise ValueError(f'unknown timer {name!r}')


def _tick(turn: Turn) -> None:
  membership.tick(turn)
  vacancies.tick(turn)
  samples.tick(turn)
  if turn.settings.pools and turn.state.phase == s.OPEN:
    speeds.classify(turn)
    uploads.tick(turn)
    deviation.warn_of_absence(turn)
  snapshots.save_if_due(turn)
  for round_id in list(turn.rounds):
    if turn.rounds[round_id].phase == s.COLLECTING:
      rounds.ask_members(turn, round_id)
      rounds.evaluate(turn, round_id)
  for key in sorted(turn.islands):
    island = turn.islands[key]
    if island.broadcasts.sent and island.status in membership.CONNECTED:
      broadcasts.offer_newest(turn, key)
  pacing.warn_of_pace(turn)


# Start.


def _on_seed(turn: Turn, message: m.Seed) -> None:
  """Θ(0) from the first island, where the syncer has no task."""
  state = turn.state
  usable = (
    state.phase == s.SEEDING
    and not state.has_task
    and message.fingerprint == turn.settings.fingerprint
    and 0 <= message.fragment < turn.settings.fragments
    and message.fragment not in state.seeds
  )
  if not usable:
    turn.release(message.payload)
    return
  seeds = {**state.seeds, message.fragment: message.payload}
  turn.set(seeds=seeds)
  if len(seeds) == turn.settings.fragments:
    turn.act(a.TakeSeeds(handles=tuple(seeds[p] for p in sorted(seeds))))


def _on_seeded(turn: Turn, event: a.Seeded) -> None:
  assert turn.state.phase == s.SEEDING
  assert len(event.digests) == turn.settings.fragments
  first = m.Version(turn.state.incarnation, 0)
  turn.fragments = tuple(
    s.Fragment(version=first, digest=digest, handle=handle, first=first)
    for digest, handle in zip(event.digests, event.handles, strict=True)
  )
  for handle in turn.state.seeds.values():
    turn.release(handle)
  turn.set(seeds={})
  turn.act(
    a.WriteTape(
      key=f'seeded:{first.incarnation}',
      fields=(('incarnation', first.incarnation), ('digests', event.digests)),
    )
  )


def _open(turn: Turn) -> None:
  """Θ is there and durable: islands may come."""
  turn.enter(s.OPEN)
  for key in sorted(turn.islands):
    island = turn.islands[key]
    if island.status == s.ENTERING and island.admission.admitted:
      membership.welcome(turn, key)
  snapshots.save_if_due(turn)


def _on_tape_written(turn: Turn, key: str) -> None:
  kind, first, *rest = key.split(':')
  match kind:
    case 'merge':
      rnd = turn.rounds.get(m.RoundId(int(first), int(rest[0])))
      assert rnd is not None, key
      merging.commit(turn, rnd)
      shutdown.on_committed(turn, rnd)
      pacing.warn_of_quorum(turn, rnd)
    case sample_ranges.OFFERED:
      samples.say(turn, int(first), int(rest[0]), int(rest[1]))
    case sample_ranges.ADMITTED:
      admission.on_admitted(turn, int(first), int(rest[0]))
    case sample_ranges.DIVIDED:
      membership.on_divided(turn, first)
    case 'seeded':
      _open(turn)
    case 'exported':
      shutdown.say_goodbye(turn)
    case 'recovering':
      asking.on_durable(turn)
    case 'recovered':
      reopening.reopen(turn)
      for index in sorted(turn.islands):
        island = turn.islands[index]
        if (
          island.status not in membership.CONNECTED
          or not island.admission.admitted
        ):
          continue
        if island.is_evaluator:  # it says hello only once
          membership.welcome(turn, index)
        else:
          broadcasts.offer_newest(turn, index)
      membership.start_ready(turn)
    case _:
      raise ValueError(f'unknown line {key!r}')
