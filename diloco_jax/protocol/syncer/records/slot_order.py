"""Which turns of the fragments are done."""

from diloco_jax.protocol.immutable import Record


class Slots(Record):
  """Each slot below `next_slot` is done, has a round, or is to be retried.

  The policy `each` numbers slots for each island, and uses only the last two fields.

  Attributes:
    next_slot: The first slot that has never had a round.
    retries: The slots whose rounds were empty or lost.
    unpaid: Those of them for which the islands must take the steps again.
    slots_done: The number of merged or skipped slots.
    steps_done: The merged inner steps per live island.
  """

  next_slot: int = 0
  retries: tuple[int, ...] = ()
  unpaid: frozenset[int] = frozenset()
  slots_done: int = 0
  steps_done: float = 0.0
