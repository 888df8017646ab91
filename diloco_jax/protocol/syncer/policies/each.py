"""The rounds of asynchronous local SGD, in which each island synchronizes alone.

Every island has slots of its own, and `Island.opened_slot` is the newest that has
had a round. The next one's round opens when the island has captured it and has fewer
than max(1, τ) rounds in flight. That island is the round's *owner* and only member.
There is no timeout, and an empty round is not retried.

Several rounds of one fragment may be open, and they merge in the order in which they
close. An island sees the work of the others only in the result of its own merges,
unless its version becomes too old to contribute from.
"""

from collections.abc import Iterator

from diloco_jax.protocol import messages as m
from diloco_jax.protocol.syncer import columns
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.policies.base import Opening
from diloco_jax.protocol.syncer.policies.base import Policy
from diloco_jax.protocol.syncer.turn import Turn


class Each(Policy):
  """Opens a round for each capture of each island."""

  has_fixed_schedule = True

  def due(self, turn: Turn) -> Iterator[Opening]:
    for island in turn.where(_has_captured):
      slot = island.opened_slot + 1
      if len(_open_slots(turn, island)) < max(1, turn.settings.overlap):
        turn.island(island.id, opened_slot=slot)
        yield Opening(
          slot % len(turn.fragments), slot, [island.id], owner=island.id
        )

  def final_rounds(
    self, fragment: int, members: list[int], ends_at: float
  ) -> Iterator[Opening]:
    """A joint round would give all islands together the weight of one arrival."""
    for index in members:
      yield Opening(fragment, -1, [index], timeout_at=ends_at, owner=index)

  def slot_is_due(self, turn: Turn, island: s.Island, slot: int) -> bool:
    return slot > island.opened_slot or slot in _open_slots(turn, island)

  def next_slot_for(self, turn: Turn, island: s.Island) -> int:
    return island.opened_slot + 1

  def merged_slot(self, piece: s.Fragment, island: s.Island) -> int:
    if island.is_evaluator:
      return piece.slot
    own = piece.own_merge(island)
    return own.slot if own else -1

  def wanted(self, turn: Turn, island: s.Island, fragment: int) -> m.Version:
    piece = turn.fragments[fragment]
    if island.is_evaluator or island.status in (s.ENTERING, s.READY):
      return piece.version
    # No contribution may start from the version of an earlier syncer.
    wanted = m.Version(turn.state.incarnation, 0)
    if own := piece.own_merge(island):
      wanted = max(wanted, own.version)
    held = (
      island.report.versions[fragment] if island.report.versions else wanted
    )
    if self.is_stale(turn, island.id, fragment, max(wanted, held)):
      return piece.version
    return wanted

  def _merges_per_period(self, turn: Turn) -> int:
    return max(1, turn.live_count())


def _has_captured(island: s.Island) -> bool:
  is_ahead = island.report.captured_slot > island.opened_slot
  return is_ahead and columns.is_live(island)


def _open_slots(turn: Turn, island: s.Island) -> list[int]:
  return [x.slot for x in turn.rounds.values() if x.owner == island.id]
