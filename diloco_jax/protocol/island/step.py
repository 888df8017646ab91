"""What an island does at a step boundary, and which samples it reads next."""

import dataclasses

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol import sample_ranges
from diloco_jax.protocol.island import adoption
from diloco_jax.protocol.island import data_parallel
from diloco_jax.protocol.island import progress
from diloco_jax.protocol.island import state as i
from diloco_jax.protocol.island import state_transfer
from diloco_jax.protocol.island.turn import Turn
from diloco_jax.protocol.settings import FREE
from diloco_jax.protocol.syncer import schedule


def begin(turn: Turn, start: m.Start) -> m.Start:
  """The first start, with the samples that are this island's by now."""
  state = turn.state
  own = state.account.ranges or (start.samples,)
  account = sample_ranges.Account(state.samples_per_step, state.boundary, own)
  turn.set(
    account=account._replace(offers=state.account.offers, data=state.data),
    stepped_at=turn.now,
  )
  first = own[0] if own[0].lane >= 0 else start.samples._replace(lane=0)
  return dataclasses.replace(
    start, samples=first, idle=start.idle or _lacks_samples(turn.state)
  )


def _lacks_samples(state: i.IslandState) -> bool:
  return bool(state.data) and not state.account.steps_left(
    state.boundary, state.epochs
  )


def _idles(turn: Turn) -> bool:
  """Returns whether the next step has to wait for its samples or for its time."""
  state = turn.state
  if _lacks_samples(state):
    return True
  if state.pace and state.pace.holds:
    turn.set(stepped_at=turn.now)  # Its interval begins when the wait ends.
    return True
  due_at = state.stepped_at + (state.pace.interval_s if state.pace else 0.0)
  if turn.now < due_at - 1e-6:
    turn.act(a.SetTimer('step', due_at))
    return True
  turn.set(stepped_at=turn.now)
  if state.state == m.IDLE:  # The first step may have to be compiled.
    turn.set(state=m.TRAINING if state.newest_step_s else m.COMPILING)
  return False


def on_offer(turn: Turn, offer: m.Offer) -> None:
  """Keep the newest offer for the next step boundary."""
  state = turn.state
  if not _is_readable(turn, offer.samples):
    turn.count('offer_refused')
    return
  training = state.phase == i.TRAINING
  # A loan that has overtaken the start is offered again.
  in_time = training or offer.samples.is_open
  if offer.number <= state.account.offers or not in_time:
    return
  account = state.account._replace(
    offers=offer.number, offered=offer.samples, skips=offer.skips
  )
  turn.set(account=account)
  if not training:  # there are no boundaries yet, and nothing was read
    next_samples(turn)


def _is_readable(turn: Turn, x: m.SampleRange) -> bool:
  batch = turn.state.samples_per_step
  if not turn.state.borrows or batch <= 0 or x.begin < 0:
    return False
  whole = x.is_open or (x.begin < x.end and (x.end - x.begin) % batch == 0)
  if turn.state.data:
    return x == sample_ranges.NO_LANE or (whole and 0 <= x.lane < x.lanes)
  return whole and 0 <= x.lane < x.lanes == turn.settings.lanes


def was_given_up(state: i.IslandState) -> bool:
  """Whether the samples of what it has not given have gone to others."""
  offered = state.account.offered
  return offered is not None and offered.is_open


def next_samples(turn: Turn) -> m.SampleRange | None:
  """Where the step after this boundary reads; None: where the last ended."""
  before, step = turn.state.account, turn.state.boundary
  if before.offered is None and len(before.ranges) < 2:
    return None
  account = before.after(step)
  if account.offered is not None:
    account = account.taken(step)
    turn.set(taken=m.Taken(account.offers, step))
  elif len(account.ranges) == len(before.ranges):
    return None
  turn.set(account=account)
  return account.ranges[0] if account.ranges[0].lane >= 0 else None


GOLDEN = 0.618  # its multiples, modulo 1, keep apart from each other


def on_boundary(turn: Turn, step: int, tokens: int, last: bool = False) -> None:
  state = turn.state
  assert step >= state.boundary and tokens >= state.tokens
  turn.set(boundary=step, tokens=tokens, closing=last, boundary_at=turn.now)
  if state.phase != i.TRAINING:
    turn.act(a.StepPlan(step=step, wait=True))
    return
  if state.finished or _is_alone(turn) or (last and _may_close(turn)):
    # Other shards may keep it stepping, and a loan ends all the same.
    samples = next_samples(turn)
    turn.act(a.StepPlan(step=step, stop=True, samples=samples))
    return
  donate, save = state_transfer.take_donation(turn), _take_save(turn)
  adopt = tuple(adoption.due(turn))
  if turn.settings.data_parallel:
    adopt += tuple(data_parallel.on_boundary(turn))
  given_up = was_given_up(state)
  if given_up:
    turn.set(revert=max(state.revert, state.starts))
  if given_up or state.revert > state.reverted:
    adopt += tuple(adoption.revert(turn))
  capture: tuple[a.CaptureOrder, ...] = ()
  if turn.settings.mode != FREE and not (
    state.draining or turn.state.is_quarantined
  ):
    capture = tuple(_take_slot(turn))
  capture += tuple(_take_pulled(turn))
  slot, wait = -1, False
  if turn.settings.mode != FREE:
    slot = _waits_for(turn)
    wait = slot >= 0 or at_end(turn)
  elif turn.settings.stops_by_steps:
    if state.boundary < state.budget_step <= step:
      turn.set(draining=True)  # The syncer may be away, or may overrule this.
    wait = turn.state.draining or last
  samples = next_samples(turn)
  idles = bool(state.data) and not wait and _idles(turn)
  turn.act(
    a.StepPlan(
      step=step,
      adopt=adopt,
      capture=capture,
      wait=wait or idles,
      donate=donate,
      without_moments=donate and turn.state.donating[0].without_moments,
      save=save,
      samples=samples,
      progress=progress.advance(turn),
    )
  )
  for order in capture:
    turn.act(a.Encode(fragment=order.fragment, capture=order.capture))
  if idles:
    turn.set(state=m.IDLE, waiting_slot=-1)
    if adopt or capture or state.state != m.IDLE:
      turn.report()
  elif turn.settings.mode != FREE:
    _declare(turn, wait, slot, bool(adopt or capture) or last != state.closing)
  elif wait:
    _declare(turn, wait, slot, bool(adopt) or last != state.closing)
  elif state.state == m.WAITING and step > state.boundary:
    turn.set(state=m.TRAINING)


def _may_close(turn: Turn) -> bool:
  """Returns whether an island whose loop has ended has nothing to wait for."""
  state = turn.state
  if turn.settings.shares_budget:  # The final rounds merge its last steps.
    return False
  if not turn.settings.stops_by_steps or not state.peer or state.is_quarantined:
    return True
  return all(x.step0 == state.boundary for x in turn.held)


def _is_alone(turn: Turn) -> bool:
  """Whether nobody will say that the run is over: it is, or is given up.

  While steps are left, an island trains through any outage of the syncer.
  """
  state = turn.state
  away_s = 0.0 if state.peer else turn.now - state.lost_at
  made = state.boundary >= turn.settings.steps and not state.epochs
  if turn.settings.shares_budget or turn.settings.repeats_lost_steps:
    made = state.is_at_end
  made |= state.state == m.IDLE and (
    _lacks_samples(state) or bool(state.pace and state.pace.holds)
  )
  made |= turn.settings.stops_by_steps and state.state == m.WAITING
  return made and away_s > turn.limits.alone_s


# What is captured, and what is waited for.


def at_end(turn: Turn) -> bool:
  """Lock step: no step is made any more; what is left is drained."""
  return turn.state.is_at_end


def _declare(turn: Turn, wait: bool, slot: int, changed: bool) -> None:
  """Report at once what a slot waits for."""
  state = turn.state
  new = m.WAITING if wait else m.TRAINING
  changed = changed or state.state != new or state.waiting_slot != slot
  turn.set(state=new, waiting_slot=slot)
  if changed:
    turn.report()


def _take_pulled(turn: Turn) -> list[a.CaptureOrder]:
  """Capture what was pulled, once every received version is adopted."""
  orders = []
  for p in sorted(turn.waiting):
    held = turn.held[p]
    pull = held.pull
    if pull is None or held.incoming is not None:
      continue
    turn.fragment(p, pull=None)
    # The pull of a later round says that the last capture was not merged.
    adoption.drop_capture(turn, p)
    if turn.state.boundary == held.step0:
      turn.decline(pull)
      continue
    orders.append(
      turn.capture(p, round_id=pull.round, slot=-1, at=held.pull_at)
    )
  return orders


def _take_slot(turn: Turn) -> list[a.CaptureOrder]:
  """Lock step: capture the next slot's fragment at its own step."""
  state = turn.state
  if state.boundary != state.due or 0 <= state.stop_step < state.boundary:
    return []
  slot = state.next_slot
  p = slot % len(turn.held)
  earlier = turn.held[p].capture
  given = earlier is not None and earlier.round is not None
  if earlier is not None and given and earlier.slot != slot:
    # It may be in a version that is on its way: the syncer knows.
    turn.fragment(p, capture=earlier._replace(closed=False))
    return []
  turn.set(
    next_slot=slot + 1,
    captured_slot=slot,
    due=state.due + turn.settings.stride,
  )
  if earlier is not None and given:
    # It is this slot's, from before a lapse: nobody knows whether it is in a
    # version that is on its way, and a repeat of it changes nothing.
    turn.fragment(p, capture=earlier._replace(closed=False))
    return []
  if turn.held[p].step0 == state.boundary:
    return []
  adoption.drop_capture(turn, p)
  return [turn.capture(p, round_id=None, slot=slot, at=turn.now)]


def _waits_for(turn: Turn) -> int:
  """Lock step: the oldest slot whose version must be adopted by now."""
  state = turn.state
  if state.draining:
    return -1
  slots = [
    x.capture.slot
    for x in turn.held
    if x.capture is not None
    and x.capture.slot >= 0
    and not x.capture.closed
    and state.boundary >= x.capture.due + turn.settings.overlap
  ]
  return min(slots, default=-1)


def on_pull(turn: Turn, pull: m.Pull) -> None:
  state = turn.state
  p = pull.fragment
  if not 0 <= p < len(turn.held) or state.phase != i.TRAINING:
    return
  held = turn.held[p]
  if pull.drain:
    turn.set(draining=True)
  if pull.slot >= 0 and turn.settings.mode != FREE:
    _answer_slot(turn, pull)
    return
  capture = held.capture
  if capture is not None and capture.round is not None:
    if pull.round < capture.round:
      return
    if pull.round == capture.round:
      turn.send_capture(p)  # a repeated pull; sent again if it is encoded
      return
  if held.pull is None or held.pull.round < pull.round:
    turn.fragment(p, pull=pull, pull_at=turn.now)


def _answer_slot(turn: Turn, pull: m.Pull) -> None:
  """Lock step: give the capture that was taken at the slot's own step."""
  p = pull.fragment
  capture = turn.held[p].capture
  state = turn.state
  given = capture is not None and capture.slot == pull.slot
  if capture is not None and given and not capture.closed:
    if capture.round is None or capture.round < pull.round:
      turn.fragment(
        p, capture=capture._replace(round=pull.round, pulled_at=turn.now)
      )
    turn.send_capture(p)
  elif pull.slot < state.next_slot or at_end(turn):
    # An earlier round's pull for this capture is over; nobody merges it.
    if (
      capture is not None
      and capture.round is not None
      and capture.round < pull.round
    ):
      adoption.drop_capture(turn, p)
    turn.decline(pull)


def on_refused(turn: Turn, message: m.Refused) -> None:
  turn.count(f'refused_{message.reason}')
  turn.note('refused', fragment=message.fragment, reason=message.reason)
  if not 0 <= message.fragment < len(turn.held):
    return
  held = turn.held[message.fragment]
  capture = held.capture
  # A repeat of a contribution is refused too, where the first one came in.
  if message.reason in m.UNJUDGED or capture is None or turn.settings.pools:
    return
  if capture.round == message.round:
    turn.fragment(message.fragment, capture=capture._replace(round=None))


def on_closed(turn: Turn, slot: int) -> None:
  p = slot % len(turn.held)
  capture = turn.held[p].capture
  if capture is not None and capture.slot == slot:
    # No version has it or will: the next slot of this fragment takes its
    # steps. Until then a version that names it all the same would settle it.
    turn.fragment(p, capture=capture._replace(closed=True, round=None))
  if turn.state.waiting_slot == slot:
    turn.set(waiting_slot=-1)


# Checkpoints.


def next_checkpoint(turn: Turn, first: bool = False) -> None:
  """Islands that start together do not all write at the same moment."""
  wait = turn.limits.checkpoint_every_s
  if (
    wait > 0
    and first
    and turn.settings.data_parallel
    and not turn.state.keeps_parameters
  ):
    turn.set(save_due=True)  # It needs one before it publishes any step.
  elif wait > 0:
    took_s = 0.0 if first else turn.now - turn.state.saving_since
    wait = schedule.interval_s(wait, took_s, turn.settings.checkpoint_share)
    if first:
      wait *= 1.0 - turn.state.island * GOLDEN % 1.0
    turn.act(a.SetTimer('checkpoint', turn.now + wait))


def _take_save(turn: Turn) -> int:
  """The number of the checkpoint to write at this boundary; 0: none."""
  state = turn.state
  if not state.save_due or state.saving or state.repeat_until >= 0:
    return 0
  turn.set(
    save_due=False, saving=True, saving_since=turn.now, saves=state.saves + 1
  )
  return state.saves + 1


def on_checkpoint_saved(turn: Turn, event: a.CheckpointSaved) -> None:
  turn.set(saving=False)
  kind = 'checkpoint' if event.ok else 'checkpoint_failed'
  turn.note(kind, number=event.number)
  next_checkpoint(turn)
