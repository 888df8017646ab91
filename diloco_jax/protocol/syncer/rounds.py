"""Opening, filling, closing and merging rounds (rules 1 to 5)."""

import dataclasses

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.settings import EACH
from diloco_jax.protocol.settings import FREE
from diloco_jax.protocol.settings import LOCK_STEP
from diloco_jax.protocol.syncer import budget
from diloco_jax.protocol.syncer import guard
from diloco_jax.protocol.syncer import merging
from diloco_jax.protocol.syncer import norms
from diloco_jax.protocol.syncer import pacing
from diloco_jax.protocol.syncer import schedule
from diloco_jax.protocol.syncer import slots
from diloco_jax.protocol.syncer import speeds
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer import uploads
from diloco_jax.protocol.syncer.turn import Turn

LONGER_MAX = 3  # times that the patience with a round is doubled


def owes_nothing(turn: Turn, island: s.Island) -> bool:
  """Whether an island may be re-admitted: no merge of it is out.

  In lock step a start voids the outstanding captures; one that is merged must
  have come back before.
  """
  if turn.settings.mode == FREE:
    return True
  for rnd in turn.rounds.values():
    for member in rnd.contributed:
      if (member.island, member.incarnation) == (
        island.id,
        island.incarnation,
      ):
        return False
  return all(turn.holds_own_work(island, p) for p in range(len(turn.fragments)))


# Opening.


def open_due(turn: Turn) -> None:
  """Open every round that is due."""
  phase = turn.state.phase
  if phase == s.DRAINING:
    _open_drain(turn)
    return
  if phase != s.OPEN:
    return
  if turn.state.unresponsive:  # The run has reopened.
    turn.set(unresponsive=frozenset())
  if turn.settings.mode == EACH:
    for island in turn.live():
      _open_own(turn, island)
    return
  while len(turn.rounds) < turn.settings.rounds_max:
    state = turn.state
    retry = bool(state.retries)
    slot = min(state.retries) if retry else state.next_slot
    paid = retry and slot not in state.unpaid
    fragment = slot % len(turn.fragments)
    if fragment in [x.fragment for x in turn.rounds.values()]:
      return
    members = turn.live()
    if not members:
      return
    if _may_open(turn, members, slot, paid):
      in_flight_max = pacing.rounds_max(turn)
    elif turn.settings.stops_by_steps and budget.is_work_left_behind(turn):
      in_flight_max, paid = pacing.final_rounds_max(turn), True
    else:
      return
    if len(turn.rounds) >= in_flight_max:
      return
    if retry:
      turn.set(
        retries=tuple(x for x in state.retries if x != slot),
        unpaid=state.unpaid - {slot},
      )
    else:
      turn.set(next_slot=slot + 1)
    if turn.settings.mode == FREE and not paid:
      for island in members:
        turn.island(island.id, credits=pacing.charged(turn, island))
    _open(turn, fragment, slot, uploads.members(turn, fragment))


def _may_open(
  turn: Turn, members: list[s.Island], slot: int, paid: bool
) -> bool:
  settings = turn.settings
  if settings.mode == LOCK_STEP:
    captured = [x.captured_slot >= slot for x in members]
    return any(captured) and all(
      done or slots.at_its_end(turn, x)
      for done, x in zip(captured, members, strict=True)
    )
  if not paid and max(x.credits for x in members) < settings.stride:
    return False  # This answers most events without a look at the speeds.
  active = [x for x in turn.pacers() if pacing.is_active(turn, x)]
  if paid or not active:  # it was charged when it was opened first
    return bool(active)
  if settings.pools:
    return speeds.have_credits(turn, active)
  holders = sum(x.credits >= settings.stride for x in active)
  return holders >= schedule.holders_needed(len(active), settings.quorum)


def _open_own(turn: Turn, island: s.Island) -> None:
  """`each`: a round of one island, for the next slot that it captured."""
  mine = [x for x in turn.rounds.values() if x.owner == island.id]
  if len(mine) >= max(1, turn.settings.overlap):
    return
  slot = island.opened_slot + 1
  if island.captured_slot < slot:
    return
  turn.island(island.id, opened_slot=slot)
  _open(turn, slot % len(turn.fragments), slot, [island.id], owner=island.id)


def _open_drain(turn: Turn) -> None:
  """The last round of each fragment; as many at once as while training."""
  adaptive = turn.settings.adaptive_timeouts
  if adaptive and turn.now >= turn.state.ends_at:
    for round_id in list(turn.rounds):  # Before the deadline moves.
      evaluate(turn, round_id)
  in_flight_max = pacing.final_rounds_max(turn)
  while turn.state.to_drain and len(turn.rounds) < in_flight_max:
    busy = {x.fragment for x in turn.rounds.values()}
    waiting = turn.state.to_drain
    fragment = next((p for p in waiting if p not in busy), -1)
    if fragment < 0:
      return
    turn.set(to_drain=tuple(p for p in waiting if p != fragment))
    members = _final_members(turn)
    if not members:
      continue
    if adaptive:
      timeout_s = max(turn.limits.drain_timeout_s, pacing.timeout_s(turn))
      extend_drain(turn, turn.now + timeout_s)
    _open(turn, fragment, -1, members, drain=True)


def _final_members(turn: Turn) -> list[int]:
  """A slow link would delay the end by many periods, and bring stale steps."""
  there = [x for x in turn.live() if x.id not in turn.state.unresponsive]
  hung = {x.id for x in there if speeds.may_hang(turn, x)}
  if 0 < len(hung) < len(there):
    turn.set(unresponsive=turn.state.unresponsive | hung)
    there = [x for x in there if x.id not in hung]
  fast = [x for x in there if not x.limit or x.lasting_limit not in s.LINKS]
  return [x.id for x in fast or there]


def extend_drain(turn: Turn, until: float) -> None:
  """Lets the final rounds wait at least until the given time."""
  if until <= turn.state.ends_at:
    return
  turn.set(ends_at=until)
  for rnd in list(turn.rounds.values()):
    if rnd.drain:
      turn.round(rnd.id, timeout_at=until)


def _open(
  turn: Turn,
  fragment: int,
  slot: int,
  members: list[int],
  *,
  owner: int = -1,
  drain: bool = False,
) -> None:
  state = turn.state
  everyone = turn.settings.mode != FREE or drain or turn.settings.quorum == 0
  if drain:
    timeout_at = state.ends_at
  elif turn.settings.mode != FREE:
    timeout_at = s.NEVER  # only lapsed leases shrink a round
  else:
    # Where nothing comes in time, the links may need longer.
    longer = 2 ** min(state.empties, LONGER_MAX)
    timeout_at = turn.now + longer * pacing.timeout_s(turn)
  round_id = m.RoundId(state.incarnation, state.next_round)
  turn.set(next_round=state.next_round + 1)
  rnd = s.Round(
    id=round_id,
    fragment=fragment,
    slot=slot,
    opened_at=turn.now,
    timeout_at=timeout_at,
    quorum=(
      len(members) if everyone else min(turn.settings.quorum, len(members))
    ),
    members=tuple(
      s.Member(island=x, incarnation=turn.islands[x].incarnation)
      for x in members
    ),
    owner=owner,
    drain=drain,
    behind=len(turn.rounds),
  )
  turn.open_round(rnd)
  pacing.on_opened(turn, rnd)
  turn.note(
    'round_opened',
    round=round_id,
    fragment=fragment,
    slot=slot,
    members=tuple(members),
  )
  _gather(turn, rnd)


def _gather(turn: Turn, rnd: s.Round) -> None:
  """Asks the members of a new round, and adds the uploads that have waited."""
  for member in rnd.members if rnd.drain else ():
    uploads.cancel(turn, member.island, rnd.fragment)  # It has newer steps.
  ask_members(turn, rnd.id)
  for index in sorted(turn.state.uploads):
    _carry(turn, index, rnd.fragment)


def ask_members(turn: Turn, round_id: m.RoundId) -> None:
  """Pull from the members that may be asked; repeat unanswered pulls.

  A member may be asked once it reports at least the version made by the last
  merge of this fragment that included it: otherwise a lost broadcast would
  merge the same work twice.
  """
  rnd = turn.rounds[round_id]
  members = list(rnd.members)
  for place, member in enumerate(members):
    if member.status not in (s.PENDING, s.ASKED):
      continue
    island = turn.islands[member.island]
    if member.status == s.ASKED:
      since = max(member.asked_at, member.moved_at)
      if turn.now - since < turn.patience_s(island):
        continue
    if not island.peer or not turn.holds_own_work(island, rnd.fragment):
      continue
    if rnd.fragment in uploads.of(turn, island.id):
      continue  # The answer to an earlier pull will do.
    members[place] = member._replace(status=s.ASKED, asked_at=turn.now)
    turn.send(
      island.peer,
      m.Pull(
        island=island.id,
        incarnation=island.incarnation,
        round=rnd.id,
        fragment=rnd.fragment,
        slot=rnd.slot,
        drain=rnd.drain,
      ),
    )
  if members != list(rnd.members):
    turn.round(round_id, members=tuple(members))


# Filling.


def on_contribution(turn: Turn, c: m.Contribution) -> None:
  island = turn.islands.get(c.island)
  if island is None or c.incarnation != island.incarnation:
    turn.refuse('incarnation')
    turn.release(c.payload)
    return
  pacing.on_answer(turn, c)
  if uploads.receive(turn, c):
    _carry(turn, c.island, c.fragment)
  else:
    _inspect(turn, c)


def _carry(turn: Turn, index: int, fragment: int) -> None:
  """Adds an upload that has arrived to its fragment's round, if that is open."""
  upload = uploads.of(turn, index).get(fragment)
  rnd = next((x for x in turn.rounds.values() if x.fragment == fragment), None)
  if upload is None or upload.contribution is None:
    return
  if rnd is None or rnd.phase != s.COLLECTING:
    return
  uploads.put(turn, index, fragment, None)
  c = dataclasses.replace(upload.contribution, round=rnd.id)
  if all(x.island != index for x in rnd.members):
    members = (*rnd.members, s.Member(index, c.incarnation, carried=True))
    turn.round(rnd.id, members=tuple(sorted(members, key=lambda x: x.island)))
    turn.note('carried', round=rnd.id, island=index, incarnation=c.incarnation)
  _inspect(turn, c)


def _inspect(turn: Turn, c: m.Contribution) -> None:
  """Has a contribution inspected for its round, or refuses it."""
  rnd = turn.rounds.get(c.round)
  member = None
  if rnd is not None:
    member = next((x for x in rnd.members if x.island == c.island), None)
  if member is not None and member.status in (s.INSPECTING, s.CONTRIBUTED):
    turn.release(c.payload)  # a repeat of what is already here
    return
  reason = guard.problem(turn, c, rnd, member)
  if reason or rnd is None or member is None:
    _refuse(turn, c, reason or 'round')
    if rnd is not None and member is not None and rnd.phase == s.COLLECTING:
      if member.status in (s.PENDING, s.ASKED):
        turn.member(rnd, c.island, status=s.REFUSED, why=reason)
        evaluate(turn, c.round)
    return
  _estimate(turn, c, member)
  turn.member(rnd, c.island, status=s.INSPECTING, contribution=c)
  turn.act(
    a.Inspect(
      round=c.round,
      island=c.island,
      incarnation=c.incarnation,
      fragment=c.fragment,
      handle=c.payload,
    )
  )


def _refuse(turn: Turn, c: m.Contribution, reason: str) -> None:
  turn.refuse(reason)
  turn.release(c.payload)
  turn.note(
    'refused',
    island=c.island,
    incarnation=c.incarnation,
    fragment=c.fragment,
    round=c.round,
    reason=reason,
  )
  island = turn.island(c.island, refusal=reason)
  turn.send(
    island.peer,
    m.Refused(
      island=c.island,
      incarnation=c.incarnation,
      round=c.round,
      fragment=c.fragment,
      reason=reason,
    ),
  )
  guard.count_offence(turn, c.island, reason)


def _estimate(turn: Turn, c: m.Contribution, member: s.Member) -> None:
  """Moving averages of encoding and of the one-way transfer.

  What the exchange took beyond the island's own share is the pull's and the
  contribution's travel; a pull is small, so it all counts as the transfer.
  """
  old = turn.state.estimates
  if member.status != s.ASKED:
    return  # asked on a connection that is gone
  if turn.settings.pools:
    uploads.measure(turn, c, member.asked_at)
  decay = turn.limits.estimate_decay
  travel = max(0.0, turn.now - member.asked_at - max(0.0, c.held_s))
  turn.set(
    estimates=old._replace(
      encode_s=schedule.moving(old.encode_s, max(0.0, c.encode_s), decay),
      transfer_s=schedule.moving(old.transfer_s, travel, decay),
    )
  )


def on_inspected(turn: Turn, event: a.Inspected) -> None:
  rnd = turn.rounds.get(event.round)
  if rnd is None:
    return
  member = next((x for x in rnd.members if x.island == event.island), None)
  if member is None or member.status != s.INSPECTING:
    return
  contribution = member.contribution
  assert contribution is not None
  assert member.incarnation == event.incarnation
  made = event.norm, contribution.c_steps
  reason = event.reason or norms.rejection(turn, contribution, event.norm)
  if reason:
    turn.member(
      rnd, event.island, status=s.REFUSED, why=reason, contribution=None
    )
    _refuse(turn, contribution, reason)
  else:
    guard.remember_norm(turn, rnd.fragment, *made)
    turn.member(rnd, event.island, status=s.CONTRIBUTED, norm=event.norm)
    if turn.islands[event.island].offences:
      turn.island(event.island, offences=0)
  evaluate(turn, event.round)


def on_declined(turn: Turn, message: m.Declined) -> None:
  uploads.on_declined(turn, message)
  rnd = turn.rounds.get(message.round)
  if rnd is None or rnd.phase != s.COLLECTING:
    return
  for member in rnd.members:
    if member.island != message.island or member.status != s.ASKED:
      continue
    if member.incarnation == message.incarnation:
      turn.member(rnd, member.island, status=s.DECLINED, why='no_steps')
      evaluate(turn, message.round)


def unask(turn: Turn, island: int) -> None:
  """Pulls to a lost connection are asked again on the next one."""
  uploads.cancel_awaited(turn, island)
  for rnd in list(turn.rounds.values()):
    for member in rnd.members:
      if member.island == island and member.status == s.ASKED:
        turn.member(turn.rounds[rnd.id], island, status=s.PENDING)


def drop_from_open(turn: Turn, island: int, incarnation: int, why: str) -> None:
  """An incarnation is over: its part in collecting rounds is gone."""
  uploads.cancel(turn, island)
  for round_id in list(turn.rounds):
    rnd = turn.rounds[round_id]
    if rnd.phase != s.COLLECTING:
      continue
    for member in rnd.members:
      if member.island != island or member.incarnation != incarnation:
        continue
      # What an island has given stays, unless a start will void it.
      given = member.status in (s.CONTRIBUTED, s.INSPECTING)
      free = turn.settings.mode == FREE
      keeps = given and (why == 'left' or (why == 'lapsed' and free))
      if keeps or member.status in (s.DECLINED, s.REFUSED, s.GONE):
        continue
      if member.contribution is not None:
        turn.release(member.contribution.payload)
      turn.member(
        turn.rounds[round_id],
        island,
        status=s.GONE,
        why=why,
        contribution=None,
      )
      evaluate(turn, round_id)


# Closing.


def evaluate(turn: Turn, round_id: m.RoundId) -> None:
  """Close the round if it is time, or start its grace window."""
  rnd = turn.rounds.get(round_id)
  if rnd is None or rnd.phase != s.COLLECTING:
    return
  stands = [x.status for x in rnd.members if not x.carried]
  out = (
    stands.count(s.DECLINED) + stands.count(s.REFUSED) + stands.count(s.GONE)
  )
  quorum = min(rnd.quorum, len(stands) - out)
  if quorum != rnd.quorum:
    rnd = turn.round(round_id, quorum=quorum)
  contributed = stands.count(s.CONTRIBUTED)
  if rnd.quorum_at >= 0 and contributed < max(1, quorum):
    # What made up the quorum was taken out: its grace window is void.
    rnd = turn.round(round_id, quorum_at=-1.0, grace_s=0.0, grace_until=s.NEVER)
  if not rnd.undecided:
    _close(turn, rnd, s.ALL_IN if rnd.contributed else s.EMPTY)
  elif contributed and contributed >= quorum and rnd.quorum_at < 0:
    rnd = _start_grace(turn, rnd)
    if rnd.grace_until <= turn.now:
      _close(turn, rnd, s.GRACE_OVER)
    else:
      turn.act(a.SetTimer(f'grace:{round_id.number}', rnd.grace_until))
  elif turn.now >= rnd.grace_until:
    _close(turn, rnd, s.GRACE_OVER)
  elif turn.now >= rnd.timeout_at:
    _close(turn, rnd, s.QUORUM_TIMEOUT if rnd.contributed else s.EMPTY)


def _start_grace(turn: Turn, rnd: s.Round) -> s.Round:
  window = pacing.grace_s(turn, rnd)
  timeout_at = rnd.timeout_at
  if turn.settings.adaptive_grace:
    timeout_at = max(timeout_at, turn.now + window)
  return turn.round(
    rnd.id,
    quorum_at=turn.now,
    grace_s=window,
    grace_until=turn.now + window,
    timeout_at=timeout_at,
  )


def _close(turn: Turn, rnd: s.Round, reason: str) -> None:
  assert rnd.phase == s.COLLECTING
  assert (reason == s.EMPTY) == (not rnd.contributed)
  state = turn.state
  closes = dict(state.closes)
  closes[reason] = closes.get(reason, 0) + 1
  timed_out = reason == s.EMPTY and turn.now >= rnd.timeout_at
  turn.set(closes=closes, empties=state.empties + 1 if timed_out else 0)
  if rnd.drain and turn.settings.adaptive_timeouts:
    late = {x.island for x in rnd.undecided}
    turn.set(unresponsive=state.unresponsive | late)
  # What is still being looked at comes too late.
  for member in rnd.undecided:
    if not uploads.keep_late(turn, rnd, member) and member.contribution:
      turn.release(member.contribution.payload)
    why = 'holds_old_version' if member.status == s.PENDING else 'late'
    rnd = turn.member(
      rnd, member.island, status=s.LATE, why=why, contribution=None
    )
  rnd = turn.round(rnd.id, phase=s.QUEUED, reason=reason, closed_at=turn.now)
  if turn.settings.pools:
    rnd = merging.appraise(turn, rnd)
  rnd = norms.judge(turn, rnd)
  _count_participation(turn, rnd)
  left_out = tuple(
    (x.island, x.why) for x in rnd.members if x.status != s.CONTRIBUTED
  )
  if reason == s.EMPTY:
    turn.end_round(rnd.id)
    if not rnd.drain:
      _skip_or_retry(turn, rnd)
  live = turn.live()
  turn.note(
    'round_closed',
    round=rnd.id,
    fragment=rnd.fragment,
    slot=rnd.slot,
    reason=reason,
    members=len(rnd.members),
    contributed=len(rnd.contributed),
    left_out=left_out,
    live=len(live),
    participating=sum(x.participating for x in live),
    duration_s=round(turn.now - rnd.opened_at, 6),
    grace_s=round(rnd.grace_s, 6),
    global_step=turn.state.global_step,
  )
  if reason != s.EMPTY:
    merging.merge_next(turn, rnd.fragment)


def _skip_or_retry(turn: Turn, rnd: s.Round) -> None:
  """After an empty round: nobody had a step to give, or try again."""
  state = turn.state
  if rnd.owner >= 0:
    return  # the owner declined or is gone; its next slot comes in its time
  if all(x.status == s.DECLINED for x in rnd.members):
    turn.set(slots_done=state.slots_done + 1)
    turn.note('slot_skipped', slot=rnd.slot)
  else:
    turn.set(retries=(*state.retries, rnd.slot))


def _count_participation(turn: Turn, rnd: s.Round) -> None:
  for member in rnd.members:
    island = turn.islands[member.island]
    if island.incarnation != member.incarnation:
      continue
    gave = member.status == s.CONTRIBUTED
    if member.status != s.DECLINED and island.participating != gave:
      turn.island(island.id, participating=gave)
