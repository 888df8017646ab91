"""The rounds of DiLoCo and Streaming DiLoCo, which wait for every island.

The next slot's round opens when every live island has captured that slot or has
taken all of its steps, and at least one has captured it. A fragment has one round
at a time, and `pacing` limits the rounds in flight.

All live islands are members, and the quorum is all of them. There is no timeout: a
silent member holds the round up until its lease ends.
"""

from collections.abc import Iterator

from diloco_jax.protocol.syncer import pacing
from diloco_jax.protocol.syncer import slot_order
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.policies.base import Opening
from diloco_jax.protocol.syncer.policies.base import Policy
from diloco_jax.protocol.syncer.policies.base import at_its_end
from diloco_jax.protocol.syncer.policies.base import unfinished_slots
from diloco_jax.protocol.syncer.turn import Turn


class LockStep(Policy):
  """Opens a round when all islands have reached its step."""

  has_fixed_schedule = True

  def due(self, turn: Turn) -> Iterator[Opening]:
    for slot in iter(lambda: slot_order.upcoming(turn), None):
      if not _is_captured(turn, slot) or len(turn.rounds) >= pacing.rounds_max(
        turn
      ):
        return
      slot_order.take(turn, slot)
      yield Opening(
        slot % len(turn.fragments), slot, [x.id for x in turn.live()]
      )

  def steps_missed(self, turn: Turn, island: s.Island) -> int:
    """With a whole period of its own, each newcomer would make all others wait."""
    slot = self.next_slot_for(turn, island)
    previous = turn.fragments[(slot - 1) % len(turn.fragments)]
    missed = 0
    for other in (x for x in turn.live() if x.id != island.id):
      own = previous.own_merge(other)
      since = own.step if own else other.admission.first_step
      missed = max(missed, other.report.step - since)
    return min(missed, turn.settings.first_stride - 1)


def _is_captured(turn: Turn, slot: int) -> bool:
  if any(x < slot for x in unfinished_slots(turn)):
    return False
  missing = [x for x in turn.live() if x.report.captured_slot < slot]
  return len(missing) < len(turn.live()) and all(
    at_its_end(turn, x) for x in missing
  )
