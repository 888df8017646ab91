"""How far the final rounds are."""

from diloco_jax.protocol.immutable import Record
from diloco_jax.protocol.syncer.records import NEVER


class Drain(Record):
  """The final rounds of a run.

  Attributes:
    to_drain: The fragments whose final rounds have not opened yet.
    unresponsive: The islands that hang or have missed one. No other waits for them.
    ends_at: The deadline of these rounds, and afterwards that for islands to leave.
  """

  to_drain: tuple[int, ...] = ()
  unresponsive: frozenset[int] = frozenset()
  ends_at: float = NEVER
