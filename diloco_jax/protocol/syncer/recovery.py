"""Recovery after a restart: finds each fragment, then reopens (rule 9)."""

from typing import NamedTuple

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.settings import LEASE_STEPS
from diloco_jax.protocol.syncer import accounting
from diloco_jax.protocol.syncer import broadcasts
from diloco_jax.protocol.syncer import membership
from diloco_jax.protocol.syncer import pacing
from diloco_jax.protocol.syncer import presence
from diloco_jax.protocol.syncer import reports
from diloco_jax.protocol.syncer import samples
from diloco_jax.protocol.syncer import shutdown
from diloco_jax.protocol.syncer import slot_order
from diloco_jax.protocol.syncer import speeds
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer import tape_reader
from diloco_jax.protocol.syncer.records.accounting import Totals
from diloco_jax.protocol.syncer.records.admission import Admission
from diloco_jax.protocol.syncer.records.membership import Membership
from diloco_jax.protocol.syncer.records.reports import Reported
from diloco_jax.protocol.syncer.turn import Turn

FETCHES_MAX = 4  # values on their way at once


def get(turn: Turn) -> s.Recovering:
  state = turn.state.recovering
  assert state is not None
  return state


def put(turn: Turn, **fields: object) -> s.Recovering:
  changed = get(turn)._replace(**fields)
  turn.set(recovering=changed)
  return changed


def end(turn: Turn) -> None:
  turn.set(recovering=None)


def postpone(turn: Turn, seconds: float) -> None:
  """Moves the deadlines of a recovery, if there is one."""
  if (state := turn.state.recovering) is not None:
    fetching = {
      p: x._replace(since=x.since + seconds) for p, x in state.fetching.items()
    }
    put(turn, since=state.since + seconds, fetching=fetching)


# Asking.


def begin(turn: Turn) -> None:
  """The incarnation is durable before anybody hears of it."""
  put(turn, since=turn.now)
  remember(turn)
  turn.act(
    a.WriteTape(
      key=f'recovering:{turn.state.incarnation}',
      fields=(('incarnation', turn.state.incarnation),),
    )
  )


def remember(turn: Turn) -> None:
  """Who was in the run, and the books of those who are not any more."""
  memory = get(turn).memory
  known = {(x.island, x.incarnation): x for x in memory.ended}
  for index in sorted(memory.members):
    member = memory.members[index]
    key = index, member.incarnation
    last = known.get(key)
    island = s.Island(
      id=index,
      incarnation=member.incarnation,
      nonce=member.nonce,
      peer='',
      status=s.LEFT if member.left else s.LAPSED,
      entry=member.entry,
      since=turn.now,
      lease_until=turn.now,
      opened_slot=memory.own_slots.get(index, -1),
      admission=Admission(
        first_step=(last or member).first_step,
        begin=member.begin,
        from_anchors=member.from_anchors,
      ),
      # This is beyond all starts that earlier syncers have sent.
      membership=Membership(starts=turn.state.incarnation << 20),
      report=_last_report(last),
      totals=_totals(last, memory.merged.get(key, 0)),
    )
    turn.put_island(island)
  settled = _settled(memory)
  forgotten = sum(
    x.trained - x.carried for key, x in known.items() if key in settled
  )
  accounting.restore_past(turn, _ended(memory, settled), forgotten)


def _last_report(last: tape_reader.Ended | None) -> Reported:
  return Reported(step=last.step, tokens=last.tokens) if last else Reported()


def _totals(last: tape_reader.Ended | None, merged: int) -> Totals:
  if last is None:
    return Totals(merged=merged)
  return Totals(last.trained, merged, last.lost, last.lost_steps, last.carried)


def _settled(memory: tape_reader.Memory) -> set[tuple[int, int]]:
  """Returns the incarnations whose logged totals can no longer change."""
  # This recovery may discard any merge in the history.
  recent = {
    x[:2] for own in memory.history for made in own for x in made.shares
  }
  settled = set()
  unsettled = set()
  for key in sorted({x[:2] for x in memory.ended} | memory.merged.keys()):
    is_final = key not in recent and memory.totals.get(
      key
    ) == memory.merged.get(key, 0)
    # The total of an incarnation depends on what its successor has restored.
    if is_final and (key[0], key[1] - 1) not in unsettled:
      settled.add(key)
    else:
      unsettled.add(key)
  return settled


def _ended(
  memory: tape_reader.Memory, settled: set[tuple[int, int]]
) -> list[s.Island]:
  """The books of incarnations that are over."""
  known = {(x.island, x.incarnation): x for x in memory.ended}
  newest = {(x, member.incarnation) for x, member in memory.members.items()}
  islands = []
  for key in sorted((known.keys() | memory.merged.keys()) - newest - settled):
    last = known.get(key)
    island = s.Island(
      id=key[0], incarnation=key[1], nonce='', peer='', status=s.LEFT,
      entry=m.FRESH, since=0.0, lease_until=0.0,
      admission=Admission(first_step=last.first_step if last else 0),
      report=_last_report(last), totals=_totals(last, memory.merged.get(key, 0)),
    )  # fmt: skip
    islands.append(island)
  return islands


def on_durable(turn: Turn) -> None:
  put(turn, durable=True)
  ask_all(turn)


def ask_all(turn: Turn) -> None:
  for index in sorted(turn.islands):
    ask(turn, index)


def on_message(turn: Turn, peer: str, message: m.Message) -> None:
  """Who holds what; whatever else is said is asked for again later."""
  match message:
    case m.Report():
      on_report(turn, peer, message)
    case m.Anchors():
      on_anchors(turn, message)
    case m.AnchorValue():
      on_anchor_value(turn, message)
    case _:
      turn.release(getattr(message, 'payload', 0))


def on_report(turn: Turn, peer: str, report: m.Report) -> None:
  """An island that trained through the outage is there again."""
  island = turn.islands.get(report.island)
  if island is None or report.incarnation > island.incarnation:
    return
  if report.incarnation < island.incarnation:
    turn.send(
      peer, m.Superseded(island=island.id, incarnation=island.incarnation)
    )
    return
  reports.on_heartbeat(turn, island.id)
  if peer != island.peer:
    presence.set_connection(turn, island.id, peer)
    put(
      turn, asked={k: v for k, v in get(turn).asked.items() if k != island.id}
    )
  ask(turn, island.id)


def ask(turn: Turn, index: int) -> None:
  """Ask for the anchors, again if it was not answered."""
  state = get(turn)
  island = turn.islands[index]
  if not state.durable or not island.peer or island.is_evaluator:
    return
  if index in state.answers or not island.admission.admitted:
    return
  at = state.asked.get(index)
  if at is not None and turn.now - at < turn.limits.resend_floor_s:
    return
  put(turn, asked={**state.asked, index: turn.now})
  turn.send(
    island.peer,
    m.AskAnchors(
      island=index,
      incarnation=island.incarnation,
      syncer_incarnation=turn.state.incarnation,
    ),
  )


def on_anchors(turn: Turn, answer: m.Anchors) -> None:
  island = turn.islands.get(answer.island)
  state = get(turn)
  usable = (
    island is not None
    and answer.incarnation == island.incarnation
    and answer.syncer_incarnation == turn.state.incarnation
    and len(answer.versions) in (0, turn.settings.fragments)
    and len(answer.versions) == len(answer.digests)
  )
  if not usable:
    turn.refuse('anchors')
    return
  put(turn, answers={**state.answers, answer.island: answer})


# Deciding.


def forget(turn: Turn, index: int) -> None:
  """An incarnation is over: what it answered does not count.

  Its successor is waited for as everybody was: it may hold newer anchors than
  those that are being fetched.
  """
  state = get(turn)
  put(
    turn,
    deciding=False,
    answers={k: v for k, v in state.answers.items() if k != index},
    asked={k: v for k, v in state.asked.items() if k != index},
    fetching={k: v for k, v in state.fetching.items() if v.island != index},
    failed=frozenset(x for x in state.failed if x[1] != index),
  )


def _complete(turn: Turn) -> bool:
  """Everyone has answered, or a lease has passed and somebody has.

  Who has just said hello may hold what nobody else does, and is waited for a
  little longer; not for ever, or one that keeps dying would hold up the run.
  """
  state = get(turn)
  away = [
    x
    for x in turn.islands.values()
    if not x.is_evaluator and x.status != s.LEFT and x.id not in state.answers
  ]
  # After a resume, its snapshot is the newest.
  if not away or turn.state.first_start.has_resumed:
    return True
  waited_s = turn.now - state.since
  limits = turn.limits
  coming = [x for x in away if x.peer and turn.now - x.since <= limits.answer_s]
  if coming and waited_s <= limits.recovery_leases_max * limits.lease_s:
    return False
  may_decide = state.answers or turn.state.ending.ended_elsewhere
  return waited_s > limits.lease_s and bool(may_decide)


class _Choice(NamedTuple):
  """Where a fragment's value may come from."""

  made: tape_reader.Made
  source: str
  islands: tuple[int, ...] = ()


def _choice(turn: Turn, fragment: int) -> _Choice | None:
  """The newest version on the tape that somebody holds."""
  state = get(turn)
  for made in reversed(state.memory.history[fragment]):
    if state.snapshot and state.snapshot[fragment] == (
      made.version, made.digest,
    ):  # fmt: skip
      return _Choice(made, a.SNAPSHOT)
    holders = tuple(
      index
      for index in sorted(state.answers)
      if state.answers[index].versions
      and state.answers[index].versions[fragment] == made.version
      and state.answers[index].digests[fragment] == made.digest
      and (fragment, index) not in state.failed
    )
    if holders:
      return _Choice(made, a.ANCHOR, holders)
    if made.version.merges == 0 and turn.state.has_task:
      return _Choice(made, a.START)
  return None


def proceed(turn: Turn) -> None:
  """After every event: decide, fetch, and restore once all is there."""
  state = get(turn)
  if not state.durable or state.orders:
    return
  if not state.deciding:
    if not _complete(turn):
      return
    state = put(turn, deciding=True)
  orders = []
  for p in range(turn.settings.fragments):
    choice = _choice(turn, p)
    if choice is None:
      _give_up(turn, p)
      return
    if choice.source == a.ANCHOR and state.taken.get(p) != choice.made.version:
      _fetch(turn, p, choice)
      continue
    orders.append(
      a.RestoreOrder(
        fragment=p,
        source=choice.source,
        version=choice.made.version,
        momentum=_momentum_fits(turn, p, choice.made),
      )
    )
  if len(orders) == turn.settings.fragments:
    put(turn, orders=tuple(orders))
    turn.act(a.Restore(orders=tuple(orders)))


def _give_up(turn: Turn, fragment: int) -> None:
  """Nobody who has answered holds any version; others may yet come."""
  away = any(
    x.status != s.LEFT and x.id not in get(turn).answers
    for x in turn.islands.values()
    if not x.is_evaluator
  )
  if away:
    put(turn, deciding=False, since=turn.now)
    return
  turn.note('nothing_to_recover', fragment=fragment)
  shutdown.enter(turn, s.FINISHED, 'nothing to recover')
  turn.act(a.Stop(reason='nothing to recover'))


def _momentum_fits(turn: Turn, fragment: int, made: tape_reader.Made) -> bool:
  """Whether the snapshot's b is of this ancestry and near enough."""
  state = get(turn)
  if not state.snapshot:
    return False
  version, _ = state.snapshot[fragment]
  behind = made.version.merges - version.merges
  known = any(x.version == version for x in state.memory.history[fragment])
  return known and 0 <= behind <= turn.limits.momentum_merges_max


def _fetch(turn: Turn, fragment: int, choice: _Choice) -> None:
  """Ask a holder for its value; again if it is late; another if it is gone."""
  state = get(turn)
  now = state.fetching.get(fragment)
  if now is not None and now.version == choice.made.version:
    if _is_overdue(turn, fragment, now):
      put(
        turn,
        fetching={k: v for k, v in state.fetching.items() if k != fragment},
        failed=state.failed | {(fragment, now.island)},
      )
      return  # the next event chooses again
    handling_s = turn.handling_s(turn.settings.sizes[fragment])
    if turn.now - now.asked_at <= turn.limits.answer_s + handling_s:
      return
    if turn.islands[now.island].peer:
      _send_fetch(turn, fragment, now._replace(asked_at=turn.now))
    return
  if now is None and len(state.fetching) >= FETCHES_MAX:
    return
  # One that is not connected at the moment may come back.
  reachable = [x for x in choice.islands if turn.islands[x].peer]
  busy = [x.island for x in state.fetching.values()]
  reachable.sort(key=lambda x: (not _is_heard(turn, x), busy.count(x)))
  island = reachable[0] if reachable else choice.islands[0]
  fetch = s.Fetch(island, choice.made.version, turn.now, turn.now)
  _send_fetch(turn, fragment, fetch)


def _is_heard(turn: Turn, index: int) -> bool:
  """Returns whether an island is connected and has reported within a lease."""
  island = turn.islands[index]
  silent_s = turn.now - island.report.reported_at
  return bool(island.peer) and silent_s <= turn.limits.lease_s


def _is_overdue(turn: Turn, fragment: int, fetch: s.Fetch) -> bool:
  """Returns whether a fetch has made no progress for too long.

  An island that still reports may be waiting for its device, and then has to
  copy the anchor.
  """
  patience_s = turn.limits.lease_s
  if _is_heard(turn, fetch.island):
    step_s = get(turn).answers[fetch.island].step_time_s
    patience_s = max(patience_s, LEASE_STEPS * step_s)
    patience_s += turn.handling_s(turn.settings.sizes[fragment])
  return turn.now - fetch.since > patience_s


def on_progress(turn: Turn, index: int) -> None:
  """Renews every fetch from an island: they queue behind the one that moves."""
  fetching = {
    p: x._replace(since=turn.now, asked_at=turn.now)
    for p, x in get(turn).fetching.items()
    if x.island == index and x.since != s.NEVER
  }
  put(turn, fetching={**get(turn).fetching, **fetching})


def _send_fetch(turn: Turn, fragment: int, fetch: s.Fetch) -> None:
  put(turn, fetching={**get(turn).fetching, fragment: fetch})
  island = turn.islands[fetch.island]
  turn.send(
    island.peer,
    m.AskAnchor(
      island=island.id,
      incarnation=island.incarnation,
      syncer_incarnation=turn.state.incarnation,
      fragment=fragment,
      version=fetch.version,
    ),
  )


def on_anchor_value(turn: Turn, value: m.AnchorValue) -> None:
  """Have it checked; also one that comes after another island was asked."""
  state = get(turn)
  fetch = state.fetching.get(value.fragment)
  answer = state.answers.get(value.island)
  wanted = (
    fetch is not None
    and answer is not None
    and bool(answer.versions)
    and answer.versions[value.fragment] == value.version == fetch.version
    and value.syncer_incarnation == turn.state.incarnation
  )
  if wanted and answer is not None:
    digest = answer.digests[value.fragment]
    turn.act(
      a.TakeAnchor(
        fragment=value.fragment,
        version=value.version,
        digest=digest,
        handle=value.payload,
      )
    )
    if fetch is not None:
      # Checking it is the syncer's own work, and ends in AnchorTaken.
      arrived = fetch._replace(since=s.NEVER, asked_at=s.NEVER)
      put(turn, fetching={**state.fetching, value.fragment: arrived})
      broadcasts.on_payload_arrived(turn, value.island)
      on_progress(turn, value.island)
  turn.release(value.payload)


def on_anchor_taken(turn: Turn, event: a.AnchorTaken) -> None:
  state = turn.state.recovering
  if state is None:  # it was late, and done without
    return
  fetch = state.fetching.get(event.fragment)
  if fetch is None or fetch.version != event.version:
    return
  fetching = {k: v for k, v in state.fetching.items() if k != event.fragment}
  if event.ok:
    taken = {**state.taken, event.fragment: event.version}
    put(turn, fetching=fetching, taken=taken)
  else:
    failed = state.failed | {(event.fragment, fetch.island)}
    put(turn, fetching=fetching, failed=failed)


def on_restored(turn: Turn, event: a.Restored) -> None:
  """Write down what was taken back, before anybody hears of it."""
  state = put(turn, restored=event)
  parents = tuple(x.version for x in state.orders)
  lost = sum(
    sum(x.is_merge for x in tape_reader.after(made, parent))
    for made, parent in zip(state.memory.history, parents, strict=True)
  )
  if lost and turn.state.ending.ended_elsewhere:
    turn.note('final_merges_lost', merges=lost)
  turn.act(
    a.WriteTape(
      key=f'recovered:{turn.state.incarnation}',
      fields=(
        ('incarnation', turn.state.incarnation),
        ('parents', parents),
        ('digests', event.digests),
        ('sources', tuple(x.source for x in state.orders)),
        ('momentum', tuple(x.momentum for x in state.orders)),
        ('merges_lost', lost),
      ),
    )
  )


def reopen(turn: Turn) -> None:
  """Θ is there and durable: the run goes on. Islands say what they hold."""
  state = get(turn)
  assert state.restored is not None
  incarnation = turn.state.incarnation
  parents = [x.version for x in state.orders]
  memory = tape_reader.taken_back(
    state.memory, incarnation, parents, state.restored.digests
  )
  kept = tape_reader.steps_kept(state.memory, parents)
  turn.fragments = tuple(
    s.Fragment(
      version=made[-1].version,
      digest=made[-1].digest,
      handle=handle,
      slot=made[-1].slot,
      included=made[-1].included,
      steps=made[-1].steps,
      peaks={k: s.Peak(*x) for k, x in made[-1].references.items()},
      first=made[-1].version,
      same_as_first=frozenset(
        x.version for x in made if x.digest == made[-1].digest
      ),
    )
    for made, handle in zip(memory.history, state.restored.handles, strict=True)
  )
  turn.enter(s.OPEN)
  end(turn)
  samples.roll_back(turn, kept)
  accounting.on_recovered(turn, memory)
  for index in sorted(turn.islands):
    _take_in(turn, index, state.answers.get(index))
  # If every island has crashed or must restart, the lost merges need new steps.
  all_restart = not turn.live()
  slot_order.on_recovered(
    turn, memory, all_restart or not turn.state.first_start.started
  )


def _take_in(turn: Turn, index: int, answer: m.Anchors | None) -> None:
  island = turn.islands[index]
  if answer is None or island.status == s.LEFT:
    return
  if (index, island.incarnation) in turn.state.roster.outdated:
    # It has given its anchors, and must restart.
    presence.set_connection(turn, index, '')
    return
  lease_until = turn.now + turn.limits.restoring_s
  if answer.training:
    lease_until = presence.lease(turn, answer.step_time_s)
  needs_start = answer.reverted or not samples.has_samples(turn, island)
  status = s.LIVE if answer.training and not needs_start else s.ENTERING
  presence.change(turn, index, status, lease_until)
  reports.on_anchors(turn, answer)
  speeds.on_anchors(turn, answer)
  pacing.set_credits(turn, index, 0)
  broadcasts.forget(turn, index)
  if answer.training:
    membership.mark_started(turn)
