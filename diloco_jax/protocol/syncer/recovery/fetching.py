"""Chooses the version from which each fragment recovers, and fetches it.

That is the newest one in the event log whose digest a snapshot or an island's anchor
has. A holder that is late or sends another value is given up, and the choice is made
again. Once every fragment has a value, the syncer's driver restores them all.
"""

from typing import NamedTuple

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.settings import LEASE_STEPS
from diloco_jax.protocol.syncer import broadcasts
from diloco_jax.protocol.syncer import shutdown
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer import tape_reader
from diloco_jax.protocol.syncer.recovery import record
from diloco_jax.protocol.syncer.turn import Turn

FETCHES_MAX = 4  # values on their way at once


def _complete(turn: Turn) -> bool:
  """Everyone has answered, or a lease has passed and somebody has.

  Who has just said hello may hold what nobody else does, and is waited for a
  little longer; not for ever, or one that keeps dying would hold up the run.
  """
  state = record.get(turn)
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
  state = record.get(turn)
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
  state = record.get(turn)
  if not state.durable or state.orders:
    return
  if not state.deciding:
    if not _complete(turn):
      return
    state = record.put(turn, deciding=True)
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
    record.put(turn, orders=tuple(orders))
    turn.act(a.Restore(orders=tuple(orders)))


def _give_up(turn: Turn, fragment: int) -> None:
  """Nobody who has answered holds any version; others may yet come."""
  away = any(
    x.status != s.LEFT and x.id not in record.get(turn).answers
    for x in turn.islands.values()
    if not x.is_evaluator
  )
  if away:
    record.put(turn, deciding=False, since=turn.now)
    return
  turn.note('nothing_to_recover', fragment=fragment)
  shutdown.enter(turn, s.FINISHED, 'nothing to recover')
  turn.act(a.Stop(reason='nothing to recover'))


def _momentum_fits(turn: Turn, fragment: int, made: tape_reader.Made) -> bool:
  """Returns whether the snapshot's outer momentum is that of a recent ancestor."""
  state = record.get(turn)
  if not state.snapshot:
    return False
  version, _ = state.snapshot[fragment]
  behind = made.version.merges - version.merges
  known = any(x.version == version for x in state.memory.history[fragment])
  return known and 0 <= behind <= turn.limits.momentum_merges_max


def _fetch(turn: Turn, fragment: int, choice: _Choice) -> None:
  """Asks a holder for its value, repeats a late request, or gives the holder up."""
  state = record.get(turn)
  current = state.fetching.get(fragment)
  if current is not None and current.version == choice.made.version:
    if _is_overdue(turn, fragment, current):
      record.put(
        turn,
        fetching={k: v for k, v in state.fetching.items() if k != fragment},
        failed=state.failed | {(fragment, current.island)},
      )
      return  # the next event chooses again
    handling_s = turn.handling_s(turn.settings.sizes[fragment])
    if turn.now - current.asked_at <= turn.limits.answer_s + handling_s:
      return
    if turn.islands[current.island].peer:
      _send_fetch(turn, fragment, current._replace(asked_at=turn.now))
    return
  if current is None and len(state.fetching) >= FETCHES_MAX:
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
    step_s = record.get(turn).answers[fetch.island].step_time_s
    patience_s = max(patience_s, LEASE_STEPS * step_s)
    patience_s += turn.handling_s(turn.settings.sizes[fragment])
  return turn.now - fetch.since > patience_s


def on_progress(turn: Turn, index: int) -> None:
  """Renews every fetch from an island: they queue behind the one that moves."""
  fetching = {
    p: x._replace(since=turn.now, asked_at=turn.now)
    for p, x in record.get(turn).fetching.items()
    if x.island == index and x.since != s.NEVER
  }
  record.put(turn, fetching={**record.get(turn).fetching, **fetching})


def _send_fetch(turn: Turn, fragment: int, fetch: s.Fetch) -> None:
  record.put(turn, fetching={**record.get(turn).fetching, fragment: fetch})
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
  state = record.get(turn)
  fetch = state.fetching.get(value.fragment)
  answer = state.answers.get(value.island)
  if (
    fetch is not None
    and answer is not None
    and answer.versions
    and answer.versions[value.fragment] == value.version == fetch.version
    and value.syncer_incarnation == turn.state.incarnation
  ):
    turn.act(
      a.TakeAnchor(
        fragment=value.fragment,
        version=value.version,
        digest=answer.digests[value.fragment],
        handle=value.payload,
      )
    )
    # The syncer now verifies the value, which ends in AnchorTaken and has no timeout.
    arrived = fetch._replace(since=s.NEVER, asked_at=s.NEVER)
    record.put(turn, fetching={**state.fetching, value.fragment: arrived})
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
    record.put(turn, fetching=fetching, taken=taken)
  else:
    failed = state.failed | {(event.fragment, fetch.island)}
    record.put(turn, fetching=fetching, failed=failed)
