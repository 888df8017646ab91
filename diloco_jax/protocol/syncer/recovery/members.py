"""Rebuilds the islands of a run and their token counts from the event log."""

from diloco_jax.protocol import messages as m
from diloco_jax.protocol.syncer import accounting
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer import tape_reader
from diloco_jax.protocol.syncer.records.accounting import Totals
from diloco_jax.protocol.syncer.records.admission import Admission
from diloco_jax.protocol.syncer.records.membership import Membership
from diloco_jax.protocol.syncer.records.reports import Reported
from diloco_jax.protocol.syncer.recovery import record
from diloco_jax.protocol.syncer.turn import Turn


def remember(turn: Turn) -> None:
  """Restores the members of the run, and the token counts of past incarnations."""
  memory = record.get(turn).memory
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
      # Each incarnation of the syncer numbers its admissions in a range of its own.
      membership=Membership(starts=turn.state.incarnation << 20),
      report=_last_report(last),
      totals=_totals(last, memory.merged.get(key, 0)),
    )
    turn.put_island(island)
  settled = _settled(memory)
  # Of a settled incarnation, only the tokens that it has trained itself are kept.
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
  # This recovery may discard any merge in the history. A key is (island, incarnation).
  recent = {
    x[:2] for own in memory.history for made in own for x in made.shares
  }
  settled = set()
  unsettled = set()
  for key in sorted({x[:2] for x in memory.ended} | memory.merged.keys()):
    is_final = key not in recent and memory.totals.get(
      key
    ) == memory.merged.get(key, 0)
    # An unsettled predecessor needs to know what this incarnation has restored.
    if is_final and (key[0], key[1] - 1) not in unsettled:
      settled.add(key)
    else:
      unsettled.add(key)
  return settled


def _ended(
  memory: tape_reader.Memory, settled: set[tuple[int, int]]
) -> list[s.Island]:
  """Returns the past incarnations whose token counts may still change."""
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
