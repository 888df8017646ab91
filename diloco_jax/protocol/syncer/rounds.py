"""The life of a round, which is one attempt to merge one fragment (rules 2 and 3).

1. It *opens* when the run's policy says so (`policies/`), or for the end of the run
   (`drain`). That gives it its first members, quorum and timeout.
2. It *collects*. Each member is sent a `Pull`, and is *undecided* until it has a
   contribution that `guard` accepts, or has declined, was rejected or is gone.
3. It *closes* as `evaluate` describes. Members that are still undecided are late.
4. `merging` merges, logs and broadcasts it, unless it is empty.

No step is merged twice, because a member is asked only when it holds the version with
its last contribution. A round never has two incarnations of one island.
"""

import dataclasses

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.syncer import columns
from diloco_jax.protocol.syncer import drain
from diloco_jax.protocol.syncer import guard
from diloco_jax.protocol.syncer import merging
from diloco_jax.protocol.syncer import pacing
from diloco_jax.protocol.syncer import policies
from diloco_jax.protocol.syncer import slot_order
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.policies.base import Opening
from diloco_jax.protocol.syncer.turn import Turn
from diloco_jax.protocol.syncer.unequal import uploads


def owes_nothing(turn: Turn, island: s.Island) -> bool:
  """Returns whether an island may be started again after a lapse or a quarantine.

  On a fixed schedule, a start makes the island forget its captures. It must first
  have received every merge that contains one, or it would send those steps again.
  """
  if not policies.of(turn).has_fixed_schedule:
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
  """Opens every round that is due. The syncer calls this after its events."""
  if turn.state.phase == s.OPEN:
    drain.forgive(turn)
    for opening in policies.of(turn).due(turn):
      _open(turn, opening)
  elif turn.state.phase == s.DRAINING:
    if turn.now >= turn.state.drain.ends_at:
      for round_id in list(turn.rounds):  # A new round would move the deadline.
        evaluate(turn, round_id)
    for opening in drain.due(turn):
      _open(turn, opening)


def _open(turn: Turn, opening: Opening) -> None:
  members = opening.members
  rnd = s.Round(
    id=turn.new_round_id(),
    fragment=opening.fragment,
    slot=opening.slot,
    opened_at=turn.now,
    timeout_at=opening.timeout_at,
    quorum=min(opening.quorum or len(members), len(members)),
    members=tuple(s.Member(x, turn.islands[x].incarnation) for x in members),
    owner=opening.owner,
    drain=turn.state.phase == s.DRAINING,
    is_late=opening.is_late,
    behind=len(turn.rounds),
  )
  turn.open_round(rnd)
  pacing.on_opened(turn, rnd)
  turn.note(
    'round_opened',
    round=rnd.id,
    fragment=rnd.fragment,
    slot=rnd.slot,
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
        is_late=rnd.is_late,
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
  if rnd.member(index) is None:
    members = (*rnd.members, s.Member(index, c.incarnation, carried=True))
    turn.round(rnd.id, members=tuple(sorted(members, key=lambda x: x.island)))
    turn.note('carried', round=rnd.id, island=index, incarnation=c.incarnation)
  _inspect(turn, c)


def _inspect(turn: Turn, c: m.Contribution) -> None:
  """Has a contribution inspected for its round, or refuses it."""
  rnd = turn.rounds.get(c.round)
  member = rnd.member(c.island) if rnd else None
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
  if member.status == s.ASKED:  # Otherwise its pull was on a lost connection.
    pacing.on_transferred(turn, c, member)
    if turn.settings.pools:
      uploads.measure(turn, c, member.asked_at)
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
  turn.send(
    turn.islands[c.island].peer,
    m.Refused(
      island=c.island,
      incarnation=c.incarnation,
      round=c.round,
      fragment=c.fragment,
      reason=reason,
    ),
  )
  guard.on_rejected(turn, c.island, reason)


def on_inspected(turn: Turn, event: a.Inspected) -> None:
  rnd = turn.rounds.get(event.round)
  if rnd is None:
    return
  member = rnd.member(event.island)
  if member is None or member.status != s.INSPECTING:
    return
  contribution = member.contribution
  assert contribution is not None
  assert member.incarnation == event.incarnation
  reason = event.reason or guard.inspect(turn, contribution, event.norm)
  if reason:
    turn.member(
      rnd, event.island, status=s.REFUSED, why=reason, contribution=None
    )
    _refuse(turn, contribution, reason)
  else:
    turn.member(rnd, event.island, status=s.CONTRIBUTED, norm=event.norm)
  evaluate(turn, event.round)


def on_declined(turn: Turn, message: m.Declined) -> None:
  uploads.on_declined(turn, message)
  rnd = turn.rounds.get(message.round)
  if rnd is None or rnd.phase != s.COLLECTING:
    return
  member = rnd.member(message.island)
  if member and member.status == s.ASKED:
    if member.incarnation == message.incarnation:
      turn.member(rnd, member.island, status=s.DECLINED, why='no_steps')
      evaluate(turn, message.round)


def unask(turn: Turn, island: int) -> None:
  """Pulls to a lost connection are asked again on the next one."""
  uploads.cancel_awaited(turn, island)
  for rnd, _ in turn.awaiting(island, s.ASKED):
    turn.member(rnd, island, status=s.PENDING)


def drop_from_open(turn: Turn, island: int, incarnation: int, why: str) -> None:
  """An incarnation is over: its part in collecting rounds is gone."""
  uploads.cancel(turn, island)
  for round_id in list(turn.rounds):
    rnd = turn.rounds[round_id]
    member = rnd.member(island) if rnd.phase == s.COLLECTING else None
    if member is None or member.incarnation != incarnation:
      continue
    # What an island has given stays, unless a start will void it.
    given = member.status in (s.CONTRIBUTED, s.INSPECTING)
    free = not policies.of(turn).has_fixed_schedule
    keeps = given and (why == 'left' or (why == 'lapsed' and free))
    if keeps or member.status in (s.DECLINED, s.REFUSED, s.GONE):
      continue
    if member.contribution is not None:
      turn.release(member.contribution.payload)
    turn.member(rnd, island, status=s.GONE, why=why, contribution=None)
    evaluate(turn, round_id)


# Closing.


def evaluate(turn: Turn, round_id: m.RoundId) -> None:
  """Closes a round if it is time, or starts its grace window.

  It closes at the first of these:

  - No member is undecided.
  - The *grace window* has ended, which begins when the quorum has contributed.
  - Its timeout has passed. It then merges what it has, even below the quorum.

  The quorum shrinks to the number of members that can still contribute. A round that
  closes without any contribution is *empty*, and changes no parameter.
  """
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
  if rnd.quorum_at >= 0 and rnd.undecided:
    rnd = _shorten_grace(turn, rnd)
  if not rnd.undecided:
    _close(turn, rnd, s.ALL_IN if rnd.contributed else s.EMPTY)
  elif contributed and contributed >= quorum and rnd.quorum_at < 0:
    rnd = _shorten_grace(turn, _start_grace(turn, rnd))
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


def _shorten_grace(turn: Turn, rnd: s.Round) -> s.Round:
  """Gives islands that cannot arrive in time only the shortest window."""
  if not pacing.is_in_vain(turn, rnd):
    return rnd
  window = turn.settings.grace_steps_min * turn.slowest_step_s()
  if window >= rnd.grace_s:
    return rnd
  until = rnd.quorum_at + window
  if until > turn.now:
    turn.act(a.SetTimer(f'grace:{rnd.id.number}', until))
  return turn.round(rnd.id, grace_s=window, grace_until=until)


def _close(turn: Turn, rnd: s.Round, reason: str) -> None:
  assert rnd.phase == s.COLLECTING
  assert (reason == s.EMPTY) == (not rnd.contributed)
  pacing.on_closed(turn, rnd)
  drain.on_closed(turn, rnd)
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
  rnd = guard.judge(turn, rnd)
  _count_participation(turn, rnd)
  left_out = tuple(
    (x.island, x.why) for x in rnd.members if x.status != s.CONTRIBUTED
  )
  if reason == s.EMPTY:
    turn.end_round(rnd.id)
    if not rnd.drain:
      slot_order.skip_or_retry(turn, rnd)
  turn.note(
    'round_closed',
    round=rnd.id,
    fragment=rnd.fragment,
    slot=rnd.slot,
    reason=reason,
    members=len(rnd.members),
    contributed=len(rnd.contributed),
    left_out=left_out,
    live=turn.live_count(),
    participating=turn.column(_participates).total,
    duration_s=round(turn.now - rnd.opened_at, 6),
    grace_s=round(rnd.grace_s, 6),
    global_step=turn.state.global_step,
  )
  if reason != s.EMPTY:
    merging.merge_next(turn, rnd.fragment)


def _participates(island: s.Island) -> bool:
  return columns.is_live(island) and island.participating


def on_started(turn: Turn, index: int) -> None:
  turn.island(index, participating=False)


def _count_participation(turn: Turn, rnd: s.Round) -> None:
  for member in rnd.members:
    island = turn.islands[member.island]
    if island.incarnation != member.incarnation:
      continue
    gave = member.status == s.CONTRIBUTED
    if member.status != s.DECLINED and island.participating != gave:
      turn.island(island.id, participating=gave)
