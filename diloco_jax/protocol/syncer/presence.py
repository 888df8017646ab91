"""An island's status, connection and lease (rule 7).

  ENTERING -> READY -> LIVE     It downloads the model, and is then started.
  any but LEFT -> LAPSED        Its lease ends, or its connection stays closed.
  LAPSED -> LIVE or ENTERING    It reports again, with or without all that it needs.
  LIVE -> QUARANTINED -> LIVE   The guard suspends it, and it resets itself.
  any -> LEFT                   It has said so. Only a new incarnation follows.

Only LIVE islands become members of rounds. A *lease* is the time until which an
island may be silent. `membership` decides on most changes, and this module makes
them, so that `since` is the time of the last one for every current incarnation.
"""

from diloco_jax.protocol.settings import LEASE_STEPS
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.turn import Turn


def lease(turn: Turn, step_time_s: float = 0.0) -> float:
  """Until when an island may be silent: some steps, where these are long."""
  steps_s = LEASE_STEPS * step_time_s
  return turn.now + max(turn.limits.lease_s, steps_s)


def change(
  turn: Turn, index: int, status: str, lease_until: float | None = None
) -> s.Island:
  """Gives an island another status, and possibly another lease."""
  if lease_until is None:
    lease_until = turn.islands[index].lease_until
  return turn.island(
    index, status=status, since=turn.now, lease_until=lease_until
  )


def renew(turn: Turn, island: s.Island) -> None:
  """Extends the lease of an island that has shown progress."""
  turn.island(
    island.id,
    lease_until=max(island.lease_until, lease(turn, island.speed.step_time_s)),
  )


def set_connection(turn: Turn, index: int, peer: str) -> None:
  if turn.islands[index].peer != peer:
    turn.island(index, peer=peer)


def on_disconnected(turn: Turn, index: int) -> None:
  turn.island(index, peer='', lost_at=turn.now)


def postpone(turn: Turn, island: s.Island, seconds: float) -> None:
  turn.island(
    island.id,
    lease_until=island.lease_until + seconds,
    lost_at=island.lost_at + seconds,
  )


def ended(island: s.Island) -> s.Island:
  """Returns an incarnation that another one has replaced."""
  return island._replace(status=s.LEFT)
