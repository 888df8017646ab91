"""Suspends an island after `limits.offences_max` rejections for bad content.

The cause is in the island's parameters, and a rebase would keep it there. The island
is therefore told to reset itself to its anchors. It is in no round until it has
confirmed that and `limits.quarantine_s` have passed. There is no such wait if all
islands are reset to confirm larger updates; see `consensus`.
"""

from diloco_jax.protocol import messages as m
from diloco_jax.protocol.syncer import columns
from diloco_jax.protocol.syncer import presence
from diloco_jax.protocol.syncer import rounds
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.guard import consensus
from diloco_jax.protocol.syncer.turn import Turn


def _has_offended(island: s.Island, offences_max: int) -> bool:
  return island.trust.offences >= offences_max and columns.is_live(island)


def begin(turn: Turn) -> None:
  """Put whoever was refused too often in a row in quarantine."""
  if turn.islands is turn.before.islands:
    return  # nobody has offended
  for island in turn.where(_has_offended, turn.limits.offences_max):
    presence.change(turn, island.id, s.QUARANTINED)
    island = turn.update_island(island.id, 'trust', wild=True)
    turn.note(
      'quarantined',
      island=island.id,
      incarnation=island.incarnation,
      offences=island.trust.offences,
    )
    rounds.drop_from_open(turn, island.id, island.incarnation, 'quarantined')
    ask_to_revert(turn, island)


def ask_to_revert(turn: Turn, island: s.Island) -> None:
  """Repeated with every report, until it is answered."""
  told = island.id, island.incarnation, island.membership.starts
  turn.send(island.peer, m.Revert(*told))


def on_reverted(turn: Turn, message: m.Revert) -> None:
  island = turn.islands.get(message.island)
  if island is None or not island.trust.wild:
    return
  if (message.incarnation, message.seq) == (
    island.incarnation,
    island.membership.starts,
  ):
    turn.update_island(island.id, 'trust', wild=False, offences=0)
    consensus.on_reset(turn, island)


def is_served(turn: Turn, island: s.Island) -> bool:
  """Whether a quarantine has lasted long enough."""
  long_enough = turn.now - island.since > turn.limits.quarantine_s
  may_return = island.evidence.skips_wait and not island.trust.wild
  return island.status == s.QUARANTINED and (long_enough or may_return)
