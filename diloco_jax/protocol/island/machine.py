"""The island's machine: (state, event) -> (state, actions).

It decides what happens at each step boundary (the StepPlan), what is sent,
and how the counters of trained, merged and lost work change (rules 1,
2, 6 and 7). The arrays are the driver's.
"""

from typing import Any

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.island import adoption
from diloco_jax.protocol.island import checkpoints
from diloco_jax.protocol.island import data_parallel
from diloco_jax.protocol.island import policies
from diloco_jax.protocol.island import progress
from diloco_jax.protocol.island import pulls
from diloco_jax.protocol.island import samples
from diloco_jax.protocol.island import state as i
from diloco_jax.protocol.island import state_transfer
from diloco_jax.protocol.island import step
from diloco_jax.protocol.island.turn import Turn
from diloco_jax.protocol.settings import RECONFIGURED
from diloco_jax.protocol.syncer import tape_reader

State = i.IslandState
initial = i.initial


def react(state: State, event: a.Event) -> tuple[State, tuple[a.Action, ...]]:
  """One event in; the next state and what is to be done, out."""
  if state.phase == i.STOPPED:
    return state, ()
  turn = Turn(state, event.now)
  match event:
    case a.Boundary():
      step.on_boundary(turn, event.step, event.tokens, event.last)
    case a.StepsFinished():
      _on_steps_finished(turn, event)
    case a.Received():
      _on_message(turn, event.message)
    case a.Encoded():
      _on_encoded(turn, event)
    case a.Staged():
      adoption.on_staged(turn, event)
      if turn.state.role == m.EVALUATOR:
        leave_when_complete(turn)
    case a.SeedsReady():
      _on_seeds_ready(turn, event.handles)
    case a.TimerFired():
      _on_timer(turn, event.name)
    case a.PeerFound():
      _on_peer_found(turn, event.peer)
    case a.PeerLost():
      turn.set(peer='', lost_at=turn.now)
      turn.note('syncer_lost', reason=event.reason)
    case a.AnchorReady():
      state_transfer.send_anchor(turn, event)
    case a.Donated():
      state_transfer.send_donation(turn, event)
    case a.DonationTaken():
      state_transfer.on_donation_taken(turn, event)
    case a.CheckpointSaved():
      checkpoints.on_checkpoint_saved(turn, event)
    case a.StateDeclared():
      assert event.state in m.ISLAND_STATES, event.state
      # A Start that was already on its way has ended the preparation.
      is_late = event.state == m.RESTORING and turn.state.phase == i.TRAINING
      if event.state != turn.state.state and not is_late:
        turn.set(state=event.state)
        turn.report()
    case a.StopRequested():
      _leave(turn, event.reason)
    case _:
      raise TypeError(f'not an event of an island: {event!r}')
  return turn.close()


# Joining.


def _hello(turn: Turn) -> None:
  state = turn.state
  settings = turn.settings
  versions, digests = turn.anchors()
  turn.send(
    m.Hello(
      protocol_version=m.PROTOCOL_VERSION,
      role=state.role,
      island=state.wanted,
      nonce=state.nonce,
      fingerprint=settings.fingerprint,
      config_hash=settings.config_hash,
      step=state.step,
      tokens=state.step_tokens,
      versions=versions,
      digests=digests,
      has_inner_state=state.has_inner_state,
      seeds_state=state.seeds_state,
      global_step=state.saved_global_step,
      samples_per_step=state.samples_per_step,
      borrows=state.borrows,
      data=state.data,
      given=state.given,
      keeps_inner_state=state.keeps_inner_state,
      makes_start=state.makes_start,
      state_size=state.state_size,
      sources=state.sources,
      source_keys=state.source_keys,
    )
  )
  turn.act(a.SetTimer('hello', turn.now + turn.limits.hello_retry_s))


def _on_peer_found(turn: Turn, peer: str) -> None:
  turn.set(peer=peer)
  if turn.state.phase == i.CALLING or turn.state.role == m.EVALUATOR:
    _hello(turn)
  else:
    turn.report()


def _on_timer(turn: Turn, name: str) -> None:
  state = turn.state
  if name == 'hello':
    if state.phase == i.CALLING and state.peer:
      _hello(turn)
  elif name == 'checkpoint':
    turn.set(save_due=True)
  elif name == 'step':
    pass  # Any event makes a waiting training loop ask for its plan again.
  elif name == 'report':
    if state.state == m.IDLE and turn.now - state.boundary_at > state.lease_s:
      turn.set(state=m.TRAINING)  # The loop hangs, so the lease is to expire.
    if turn.now - state.reported_at >= state.report_every_s:
      turn.report()
    turn.act(a.SetTimer('report', turn.now + state.report_every_s))
  else:
    raise ValueError(f'unknown timer {name!r}')


def _on_welcome(turn: Turn, message: m.Welcome) -> None:
  state = turn.state
  subscribes = state.role == m.EVALUATOR  # to whichever syncer there is
  if state.phase != i.CALLING and not subscribes:
    return
  assert len(message.versions) in (0, len(turn.held))
  # The moments of a checkpoint that is too old are worth less than a peer's.
  usable = message.entry in (m.FRESH, m.OWN_CHECKPOINT)
  turn.set(
    phase=i.JOINING,
    entry=message.entry,
    has_inner_state=state.has_inner_state and usable,
    island=message.island,
    incarnation=message.incarnation,
    syncer_incarnation=message.syncer_incarnation,
    lease_s=message.lease_s,
    report_every_s=message.report_every_s,
  )
  turn.note(
    'welcomed',
    island=message.island,
    incarnation=message.incarnation,
    entry=message.entry,
  )
  for p, version in enumerate(message.versions):
    turn.fragment(p, announced=version)
  if message.seed_wanted:
    turn.act(a.GiveSeeds())
  if message.from_anchors:
    adoption.go_back(turn)
  elif turn.settings.data_parallel and state.has_inner_state:
    turn.set(keeps_parameters=True)
  turn.act(a.SetTimer('report', turn.now + message.report_every_s))
  turn.report()


def _on_seeds_ready(turn: Turn, handles: tuple[int, ...]) -> None:
  state = turn.state
  assert len(handles) == len(turn.held)
  for p, handle in enumerate(handles):
    turn.send(
      m.Seed(
        island=state.island,
        incarnation=state.incarnation,
        fragment=p,
        fingerprint=turn.settings.fingerprint,
        payload=handle,
      )
    )
    turn.release(handle)


def _first_capture(turn: Turn) -> int:
  """Returns the step of the first capture after a start, on a fixed schedule."""
  state, settings = turn.state, turn.settings
  if not settings.data_parallel:
    return state.boundary + settings.first_stride
  if state.repeat_until >= 0:
    return state.due
  return turn.held[0].step0 + settings.stride


def _on_start(turn: Turn, message: m.Start) -> None:
  """Train from here; in lock step the outstanding captures are void."""
  state = turn.state
  if message.seq <= state.starts:
    return
  again = state.phase == i.TRAINING
  for p in range(len(turn.held)):
    policies.of(turn).on_start(turn, p)
  if not again and message.merged_steps >= 0:
    turn.set(step_offset=state.boundary - message.merged_steps)
    if turn.settings.data_parallel:
      message = data_parallel.on_first_start(turn, message)
  is_open_ended = message.stop_step < 0
  turn.set(
    phase=i.TRAINING,
    starts=message.seq,
    entry=message.entry or state.entry,
    lapsed=False,
    # The first step may be compiled first; it ends this state.
    state=m.COMPILING
    if state.state in (m.RESTORING, m.PREPARING)
    else state.state,
    global_step=message.global_step,
    next_slot=message.next_slot,
    captured_slot=message.next_slot - 1,
    due=_first_capture(turn) - message.steps_missed,
    waiting_slot=-1,
    stop_step=-1
    if is_open_ended
    else message.stop_step + turn.state.step_offset,
  )
  if not again:
    turn.expect_budget(message.global_step)
    if message.progress is not None:
      progress.on_start(turn, message.progress, message.idle)
    elif turn.settings.token_budget > 0:
      message = progress.begin_estimate(turn, message)
    # What a checkpoint held as pending, and no newer value has replaced.
    turn.set(
      carried=sum(
        size * (state.tokens - held.tokens0)
        for size, held in zip(turn.settings.sizes, turn.held, strict=True)
      )
    )
    turn.act(a.Begin(start=samples.begin(turn, message)))
    adoption.on_training(turn)
    checkpoints.next_checkpoint(turn, first=True)
  turn.note(
    'started',
    again=again,
    global_step=message.global_step,
    next_slot=message.next_slot,
  )


# Messages.


def _on_finished(turn: Turn, message: m.Finished) -> None:
  """Stop at the next boundary, so that the books close on finished steps."""
  dismissed = ''
  if message.reason == RECONFIGURED:
    dismissed = RECONFIGURED
  elif message.reason not in tape_reader.DONE:
    dismissed = i.RUN_STOPPED
  turn.set(
    finished=True,
    dismissed=dismissed,
    final=message.versions,
    global_step=message.global_step,
  )
  if turn.state.role == m.EVALUATOR:
    leave_when_complete(turn)
  elif turn.state.phase != i.TRAINING:
    _leave(turn, 'finished')


def leave_when_complete(turn: Turn) -> None:
  """An evaluator goes once it holds the final value of every fragment."""
  state = turn.state
  if state.finished and all(
    held.anchor is not None and held.anchor >= final
    for held, final in zip(turn.held, state.final, strict=True)
  ):
    _leave(turn, 'finished')


def _on_message(turn: Turn, message: m.Message) -> None:
  match message:
    case m.Welcome():
      _on_welcome(turn, message)
      return
    case m.Refusal():
      reason = f'refused: {message.reason}: {message.detail}'
      if message.reason == 'finished':  # it came when all was done
        reason = message.reason
      turn.act(a.Stop(reason=reason))
      turn.set(phase=i.STOPPED)
      return
    case m.Finished():
      _on_finished(turn, message)
      return
    case m.RunConfig():
      return
    case _:
      pass
  if not _is_for_us(turn, message):
    turn.release(getattr(message, 'payload', 0))
    return
  match message:
    case m.Start():
      _on_start(turn, message)
    case m.Broadcast():
      adoption.on_broadcast(turn, message)
    case m.Pull():
      step.on_pull(turn, message)
    case m.Pace():
      progress.on_pace(turn, message)
    case m.Drain():
      turn.set(draining=message.draining)
    case m.Offer():
      samples.on_offer(turn, message)
    case m.Refused():
      pulls.on_refused(turn, message)
    case m.Lapsed():
      if turn.state.phase == i.TRAINING and message.seq >= turn.state.starts:
        turn.set(lapsed=True)
    case m.Revert():
      adoption.on_revert(turn, message)
    case m.Closed():
      pulls.on_closed(turn, message.slot)
    case m.Superseded():
      is_forgotten = message.incarnation == m.FORGOTTEN
      reason = i.FORGOTTEN if is_forgotten else 'superseded'
      turn.note('superseded', incarnation=message.incarnation)
      turn.act(a.Stop(reason=reason))
      turn.set(phase=i.STOPPED)
    case m.AskAnchors():
      state_transfer.on_ask_anchors(turn, message)
    case m.AskAnchor():
      state_transfer.on_ask_anchor(turn, message)
    case m.AskDonation():
      state_transfer.on_ask_donation(turn, message)
    case m.Donation():
      state_transfer.on_donation(turn, message)
    case _:
      raise TypeError(f'not a message to an island: {message!r}')


def _is_for_us(turn: Turn, message: Any) -> bool:
  """Messages of an old incarnation, theirs or ours, are dropped."""
  state = turn.state
  if isinstance(message, m.Superseded):
    return bool(
      message.island == state.island and message.incarnation > state.incarnation
    )
  if isinstance(message, m.Donation):  # `island` is the donor
    us = message.recipient, message.recipient_incarnation
    return us == (state.island, state.incarnation)
  island = getattr(message, 'island', state.island)
  if island != state.island or state.phase == i.CALLING:
    return False
  if getattr(message, 'incarnation', None) != state.incarnation:
    return False
  syncer = getattr(message, 'syncer_incarnation', state.syncer_incarnation)
  return bool(syncer >= state.syncer_incarnation)


def _leave(turn: Turn, reason: str) -> None:
  state = turn.state
  if reason == 'finished' and state.dismissed:
    reason = state.dismissed
  if state.phase != i.CALLING:
    # The last report carries the totals that the books are closed with.
    turn.report()
    turn.send(
      m.Leave(island=state.island, incarnation=state.incarnation, reason=reason)
    )
  turn.set(phase=i.STOPPED)
  turn.act(a.Stop(reason=reason))


# Steps.


def _on_steps_finished(turn: Turn, event: a.StepsFinished) -> None:
  state = turn.state
  assert event.step >= state.step and event.tokens >= state.step_tokens
  turn.set(
    step=event.step,
    step_tokens=event.tokens,
    step_time_s=event.step_time_s,
    newest_step_s=event.step_time_s,
    call_steps=event.call_steps,
    loss=event.loss,
    state=state.state if state.state in (m.WAITING, m.IDLE) else m.TRAINING,
    has_inner_state=state.keeps_inner_state,
  )
  turn.report()


def _on_encoded(turn: Turn, event: a.Encoded) -> None:
  capture = turn.held[event.fragment].capture
  if capture is None or capture.id != event.capture:
    turn.release(event.handle)
    return
  if event.healthy != turn.state.healthy:
    turn.set(healthy=event.healthy)
  turn.fragment(
    event.fragment,
    capture=capture._replace(handle=event.handle, encode_s=event.encode_s),
  )
  turn.send_capture(event.fragment)
