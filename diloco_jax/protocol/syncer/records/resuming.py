"""What a syncer knows when it has been restored together with its islands."""

from diloco_jax.protocol.immutable import Record


class Resume(Record):
  """A restart of all machines from states of the same moment.

  Attributes:
    has_resumed: Whether this syncer has begun with such a restart.
    returning: The islands that restart with it.
    unadmitted: Those of them that it has not admitted yet.
  """

  has_resumed: bool = False
  returning: frozenset[int] = frozenset()
  unadmitted: frozenset[int] = frozenset()
