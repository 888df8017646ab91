"""How a joining island gets a peer's optimizer state."""

from diloco_jax.protocol import messages as m
from diloco_jax.protocol.immutable import Record
from diloco_jax.protocol.syncer.records import NEVER


class StateTransfer(Record):
  """The search for a *donor*, which is a peer that sends its optimizer state.

  Attributes:
    donors: The peers that were asked, in order. Only the last one's answer counts.
    donor_asked_at: When that one was asked, or its state last moved.
    is_relayed: Whether the syncer has passed that state on.
    state_size: The size of the state, if the island has named it.
    has_old_state: Whether the island has restored a state, however old.
    skips_moments: Whether a peer's moments would take too long to arrive.
    delayed_since: Since when the island has lacked nothing but this state.
  """

  donors: tuple[int, ...] = ()
  donor_asked_at: float = 0.0
  is_relayed: bool = False
  state_size: m.StateSize | None = None
  has_old_state: bool = False
  skips_moments: bool = False
  delayed_since: float = NEVER
