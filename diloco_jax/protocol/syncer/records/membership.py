"""When islands were told to train."""

from diloco_jax.protocol.immutable import Record


class Membership(Record):
  """The `Start` messages to one island.

  Attributes:
    starts: How often it was started. The island ignores a number that it has seen.
    started_at: When the newest start was last sent.
  """

  starts: int = 0
  started_at: float = 0.0


class FirstStart(Record):
  """The start of the run, for which the islands wait for each other.

  Attributes:
    started: Whether any island has trained under this syncer.
    first_ready_at: When the first island could have started, or -1.
    has_resumed: Whether all machines restart from states of the same moment.
    returning: The islands that restart in that way.
    unadmitted: Those of them that this syncer has not admitted yet.
  """

  started: bool = False
  first_ready_at: float = -1.0
  has_resumed: bool = False
  returning: frozenset[int] = frozenset()
  unadmitted: frozenset[int] = frozenset()
