"""What decides how often rounds open, and how long they wait."""

from collections.abc import Mapping

from diloco_jax.protocol import messages as m
from diloco_jax.protocol.immutable import Record


class IslandPace(Record):
  """One island's part in the pace.

  Attributes:
    credits: Its steps, minus n for each round that has opened, within bounds.
    answer_s: Its time from the opening of a round to its contribution.
    travel_s: For each fragment, how long its latest pulls and their answers were
      on the link. It is kept only if islands overwrite.
  """

  credits: int = 0
  answer_s: float = 0.0
  travel_s: Mapping[int, tuple[float, ...]] = {}


class RunPace(Record):
  """The recent rounds.

  Attributes:
    opened_at: When each round of the last two periods opened.
    empties: The consecutive rounds that have timed out without a contribution.
    warned_pace: Whether the user was told that rounds stretch the period.
    warned_quorum: Whether the user was told of a merge below the quorum.
  """

  opened_at: Mapping[m.RoundId, float] = {}
  empties: int = 0
  warned_pace: bool = False
  warned_quorum: bool = False


class Estimates(Record):
  """Moving averages of durations. Each is None until it has been measured.

  Attributes:
    encode_s: An island's time to encode a contribution.
    transfer_s: A contribution's time on the link.
    merge_s: The syncer's time for a merge.
    round_s: The time of a round, minus the whole grace window that it was given.
    unqueued_s: The time of a round that has waited behind no others.
    merged_at: The times of the latest merges.
  """

  encode_s: float | None = None
  transfer_s: float | None = None
  merge_s: float | None = None
  round_s: float | None = None
  unqueued_s: float | None = None
  merged_at: tuple[float, ...] = ()

  @property
  def sync_s(self) -> float | None:
    """The time to encode, transfer and merge one fragment."""
    if self.encode_s is None or self.transfer_s is None or self.merge_s is None:
      return None
    return self.encode_s + self.transfer_s + self.merge_s
