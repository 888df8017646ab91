"""The syncer's functions that have moved to the rule whose state they change."""

from diloco_jax.protocol import messages as m
from diloco_jax.protocol.syncer import accounting
from diloco_jax.protocol.syncer import broadcasts
from diloco_jax.protocol.syncer import drain
from diloco_jax.protocol.syncer import policies
from diloco_jax.protocol.syncer import presence
from diloco_jax.protocol.syncer import samples
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer import turn as turn_lib
from diloco_jax.protocol.syncer.guard import older_revisions
from diloco_jax.protocol.syncer.guard import outliers
from diloco_jax.protocol.syncer.guard import references
from diloco_jax.protocol.syncer.guard import weighting
from diloco_jax.protocol.syncer.policies import free
from diloco_jax.protocol.syncer.policies.base import at_its_end


class Turn(turn_lib.Turn):
  """The methods that `turn.Turn` had in version 0.6.0."""

  def broadcast(self, island: s.Island, fragment: int) -> None:
    broadcasts.broadcast(self, island, fragment)

  def is_catching_up(self, island: s.Island) -> bool:
    return broadcasts.is_catching_up(self, island)

  def is_stale(self, index: int, fragment: int, base: m.Version) -> bool:
    return policies.of(self).is_stale(self, index, fragment, base)

  def is_whole(self, island: s.Island, fragment: int) -> bool:
    return broadcasts.is_whole(island, fragment)

  def stride_of(self, island: s.Island) -> int:
    return broadcasts.stride_of(self, island)

  def wanted(self, island: s.Island, fragment: int) -> m.Version:
    return policies.of(self).wanted(self, island, fragment)


NAMES: dict[str, dict[str, object]] = {
  'protocol.syncer.data_sets': {'divide': samples.divide},
  'protocol.syncer.deviation': {'judge': older_revisions.judge_in_revision_2},
  'protocol.syncer.membership': {
    'books': accounting.books,
    'lease': presence.lease,
    'note_total': lambda turn, island: accounting.note_totals(turn, [island]),
    'note_totals': accounting.note_totals,
    'offer_newest': broadcasts.offer_newest,
  },
  'protocol.syncer.norms': {
    'HISTORY_MIN': weighting.HISTORY_MIN,
    'RECENT_DECAY': references.RECENT_DECAY,
    'RISE': weighting.RISE,
    'SURGE_MAX': outliers.SURGE_MAX,
  },
  'protocol.syncer.rounds': {
    'LONGER_MAX': free.LONGER_MAX,
    'extend_drain': drain.extend,
  },
  'protocol.syncer.slots': {
    'at_its_end': at_its_end,
    'next_slot_for': lambda turn, island: policies.of(turn).next_slot_for(
      turn, island
    ),
    'slot_is_due': lambda turn, island, slot: policies.of(turn).slot_is_due(
      turn, island, slot
    ),
  },
  'protocol.syncer.turn': {
    'WHOLE_COST': broadcasts.WHOLE_COST,
    'WINDOW_PARAMS_MIN': broadcasts.WINDOW_PARAMS_MIN,
    'WINDOW_PERIODS': broadcasts.WINDOW_PERIODS,
  },
}
