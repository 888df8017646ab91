"""Gives the fragments their turns, in `SyncerState.slots`.

A *slot* is one turn, and slot k belongs to fragment k mod P. Slots open in order. If
a round ends empty, its slot is *retried* before any later one, unless no member had
a step to give. A slot is *paid* if the islands' credits were already charged for it.
"""

from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer import tape_reader
from diloco_jax.protocol.syncer.turn import Turn


def upcoming(turn: Turn) -> int | None:
  """Returns the slot whose round is next, or None if no round may open now."""
  if len(turn.rounds) >= turn.settings.rounds_max:
    return None
  slots = turn.state.slots
  slot = min(slots.retries, default=slots.next_slot)
  is_busy = slot % len(turn.fragments) in [
    x.fragment for x in turn.rounds.values()
  ]
  return None if is_busy or not turn.live_count() else slot


def is_paid(turn: Turn, slot: int) -> bool:
  return (
    slot in turn.state.slots.retries and slot not in turn.state.slots.unpaid
  )


def take(turn: Turn, slot: int) -> None:
  """Notes that the round of the upcoming slot opens."""
  slots = turn.state.slots
  if slots.retries:
    retries = tuple(x for x in slots.retries if x != slot)
    turn.update('slots', retries=retries, unpaid=slots.unpaid - {slot})
  else:
    turn.update('slots', next_slot=slot + 1)


def skip_or_retry(turn: Turn, rnd: s.Round) -> None:
  """After an empty round: nobody had a step to give, or try again."""
  state = turn.state
  if rnd.owner >= 0:
    return  # the owner declined or is gone; its next slot comes in its time
  if all(x.status == s.DECLINED for x in rnd.members):
    turn.update('slots', slots_done=state.slots.slots_done + 1)
    turn.note('slot_skipped', slot=rnd.slot)
  else:
    turn.update('slots', retries=(*state.slots.retries, rnd.slot))


def on_committed(turn: Turn, rnd: s.Round, steps: float) -> None:
  slots = turn.state.slots
  turn.update(
    'slots',
    slots_done=slots.slots_done + (not rnd.drain),
    steps_done=slots.steps_done + steps,
  )


def on_recovered(
  turn: Turn, memory: tape_reader.Memory, are_steps_lost: bool
) -> None:
  """Retries the slots whose merges a restart of the syncer has lost."""
  done = tape_reader.Slots(memory.slots)
  retries = tuple(
    x for x in range(done.first_gap, memory.next_slot) if x not in done
  )
  turn.update(
    'slots',
    slots_done=len(memory.slots),
    next_slot=memory.next_slot,
    retries=retries,
    unpaid=frozenset(retries if are_steps_lost else ()),
  )


def drop_retries(turn: Turn) -> None:
  turn.update('slots', retries=())
