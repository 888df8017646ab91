"""Logs which parts of a filtered model have no island (rule 21).

The state is `SyncerState.vacant_parts`.
"""

from diloco_jax.protocol import parts
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.turn import Turn


def present(turn: Turn) -> list[s.Island]:
  """Returns the islands that train, or that are expected to begin soon."""
  return [
    x
    for x in turn.islands.values()
    if not x.is_evaluator and x.status not in (s.LAPSED, s.LEFT)
  ]


def tick(turn: Turn) -> None:
  """Logs each change while the run trains."""
  state, count = turn.state, turn.settings.parts
  is_training = state.phase == s.OPEN and state.first_start.started
  if not count or not is_training or turn.settings.shard:
    return
  vacant = parts.vacant((x.id for x in present(turn)), count)
  # Without any island, no part falls behind another one.
  if vacant != state.vacant_parts and len(vacant) < count:
    turn.set(vacant_parts=vacant)
    turn.note('parts_vacant', vacant=tuple(sorted(vacant)), parts=count)
