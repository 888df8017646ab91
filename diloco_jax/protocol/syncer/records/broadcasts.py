"""The versions that are on their way to an island."""

from collections.abc import Mapping

from diloco_jax.protocol import messages as m
from diloco_jax.protocol.immutable import Record


class Downlink(Record):
  """The load on an island's link. Sizes count the parameters of whole fragments.

  Attributes:
    in_flight: The size of each broadcast that has not arrived, by fragment.
    busy_since: The time of the last arrival, or the end of an idle time.
    carried: A decaying sum of the sizes that have arrived.
    busy_s: A decaying sum of the times that they took.
  """

  in_flight: Mapping[int, float] = {}
  busy_since: float = 0.0
  carried: float = 0.0
  busy_s: float = 0.0

  @property
  def rate(self) -> float:
    """A lower bound of the parameters per second, or 0 if it is unknown."""
    return self.carried / self.busy_s if self.busy_s else 0.0


class Broadcasts(Record):
  """The broadcasts to one island.

  Attributes:
    sent: For each fragment in flight, the version and when it last moved. They
      are in the order of the link's queue.
    repeats: The resends and lost connections since a payload last arrived.
    adopted_at: The run's count of merges at each of its latest adoptions.
    rejected: The fragments that arrived with a wrong digest, and must be sent whole.
    makes_start: Whether it makes the initial parameters itself.
    downlink: The load on its link.
  """

  sent: Mapping[int, tuple[m.Version, float]] = {}
  repeats: int = 0
  adopted_at: tuple[int, ...] = ()
  rejected: tuple[int, ...] = ()
  makes_start: bool = False
  downlink: Downlink = Downlink()
