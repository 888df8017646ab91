"""How messages name versions, rounds, captures and samples."""

from typing import NamedTuple


class Version(NamedTuple):
  """The version of a fragment, ordered lexicographically."""

  incarnation: int  # of the syncer that made it; never reused
  merges: int  # of this fragment so far


NO_VERSION = Version(0, 0)  # nothing yet: older than any


class RoundId(NamedTuple):
  """One attempt to merge one fragment."""

  incarnation: int  # of the syncer
  number: int


class CaptureId(NamedTuple):
  """A copy of one fragment of one island at a step boundary."""

  incarnation: int  # of the island
  number: int


class SampleRange(NamedTuple):
  """Samples begin <= i < end of a lane; lane m of `lanes` owns i % lanes == m."""

  lane: int
  lanes: int
  begin: int
  end: int  # -1: open ended

  @property
  def is_open(self) -> bool:
    return self.end < 0


class Taken(NamedTuple):
  """The newest offer of samples that an island has taken."""

  number: int
  step: int  # the one after it has read the first of them


NOT_TAKEN = Taken(0, 0)
