"""What an island that is behind downloads, and in which order (rule 20).

A fragment that is up to date costs one difference per period. One that is far
behind costs its whole size, however long it waits. The fastest way to catch up
is therefore to keep the current fragments current, and to spend the rest of
the link on the others, the cheapest first.
"""

from collections.abc import Sequence

from diloco_jax.protocol import messages as m
from diloco_jax.protocol import payload_sizes
from diloco_jax.protocol.syncer import state as s

# A link that has been keeping up measures at least 1, apart from noise.
HEADROOM_MIN = 0.9
# A fragment goes first once it is this many history lengths behind.
OVERDUE = 3


def base(
  piece: s.Fragment, island: s.Island, fragment: int
) -> m.Version | None:
  """Returns the version whose value an island holds or can make, if any."""
  held = island.report.held(fragment)
  if fragment in island.broadcasts.rejected:
    return None
  if held == m.NO_VERSION:
    is_initial = piece.first.merges == 0
    return piece.first if island.broadcasts.makes_start and is_initial else None
  return piece.first if held in piece.same_as_first else held


def cost(piece: s.Fragment, island: s.Island, fragment: int) -> float:
  """Returns the size of the newest broadcast relative to the whole fragment."""
  count = payload_sizes.differences(
    base(piece, island, fragment),
    piece.version,
    payload_sizes.history_length(piece.ratio),
  )
  return 1.0 if count is None else count * piece.ratio


def steady_size(pieces: Sequence[s.Fragment], sizes: Sequence[int]) -> float:
  """Returns what an island that is up to date downloads in one period."""
  return sum([x.ratio * size for x, size in zip(pieces, sizes, strict=True)])


def is_urgent(piece: s.Fragment, island: s.Island, fragment: int) -> bool:
  """Returns whether an island cannot start without a fragment, or it is overdue."""
  held = island.report.held(fragment)
  if held < piece.first:
    return True
  own = piece.included.get(island.id)
  if own and held < own.version:
    if island.status != s.LIVE or own.incarnation != island.incarnation:
      return True
  missed = piece.version.merges - held.merges
  return missed > OVERDUE * payload_sizes.history_length(piece.ratio)


def in_flight(island: s.Island) -> dict[int, float]:
  """Returns the size of each broadcast that has not arrived yet."""
  sizes = island.broadcasts.downlink.in_flight
  return {p: size for p, size in sizes.items() if p in island.broadcasts.sent}


def after_sending(
  island: s.Island, fragment: int, size: float, now: float
) -> s.Downlink:
  """Returns an island's downlink with one more broadcast on it."""
  sizes = in_flight(island)
  return island.broadcasts.downlink._replace(
    in_flight={**sizes, fragment: size},
    busy_since=island.broadcasts.downlink.busy_since
    if any(sizes.values())
    else now,
  )


def after_report(
  before: s.Island, after: s.Island, report: m.Report, horizon: float
) -> s.Downlink:
  """Returns an island's downlink without the broadcasts that have arrived.

  Args:
    before: The island before the report.
    after: The island after it.
    report: The report.
    horizon: The rate is averaged over about this many parameters.
  """
  link = before.broadcasts.downlink
  left = {p: x for p, x in in_flight(after).items() if p not in report.arrived}
  size = sum(x for p, x in in_flight(before).items() if p not in left)
  if not size:
    return link._replace(in_flight=left)
  decay = horizon / (horizon + size)
  return s.Downlink(
    in_flight=left,
    busy_since=after.report.reported_at,
    carried=decay * link.carried + size,
    busy_s=decay * link.busy_s + after.report.reported_at - link.busy_since,
  )
