"""Which samples belong to whom, and what became of them (rule 11).

Lane m of the data is leased to one incarnation of island m at a time, from
`begin` on. Samples up to the newest merged step of a dead incarnation are
spent; those after it go back to the pool: for its successor, or for `lending`.
"""

from typing import Any

from diloco_jax.protocol import leases
from diloco_jax.protocol import messages as m
from diloco_jax.protocol import syncer_state as s
from diloco_jax.protocol.turn import Turn


def spent_step(turn: Turn, island: s.Island) -> int:
  """The newest inner step of an incarnation that is or will be in Θ; or -1.

  A closed round is merged whatever happens to its members.
  """
  index, incarnation = island.id, island.incarnation
  steps = [-1]
  included = [piece.included for piece in turn.fragments]
  recovering = turn.state.recovering
  if recovering is not None:
    # What will be taken back is not known yet: what the tape has is spent.
    included = [made[-1].included for made in recovering.memory.history]
  for inside in included:
    own = inside.get(index)
    if own is not None and own.incarnation == incarnation:
      steps.append(own.step)
  for rnd in turn.rounds.values():
    if rnd.phase == s.COLLECTING:
      continue
    for member in rnd.contributed:
      if (member.island, member.incarnation) == (index, incarnation):
        assert member.contribution is not None
        steps.append(member.contribution.step)
  return max(steps)


def enter(
  turn: Turn, kind: str, island: s.Island, **fields: Any
) -> tuple[tuple[str, Any], ...]:
  """Change the ledger; returns the line that the caller puts on the tape."""
  line = {'island': island.id, 'incarnation': island.incarnation, **fields}
  turn.set(ledger=leases.entered(turn.state.ledger, kind, line))
  return tuple(line.items())


def has_samples(turn: Turn, island: s.Island) -> bool:
  """Whether what an island trains on is its own: else none of it is merged."""
  return island.is_evaluator or bool(
    turn.state.ledger.accounts[island.id].ranges
  )


def leases_again(turn: Turn, old: s.Island | None, hello: m.Hello) -> bool:
  """Whether a checkpoint was trained on samples that the next lease has too.

  Not if it is of the last incarnation, and that one's later steps are merged:
  of an older one nobody knows, nor of one from before it was given up. Nor
  does a shard that is not the coordinator.
  """
  if not hello.versions or hello.role != m.ISLAND:
    return False
  if old is None or turn.settings.shard:
    return True
  since = turn.state.ledger.accounts[old.id].since
  return not since < hello.step <= spent_step(turn, old)


def owed(turn: Turn, index: int, incarnation: int) -> bool:
  """Whether a closed round still holds work of an older incarnation.

  Its merge would bring back steps that a restored checkpoint holds as not yet
  merged, so the newer one may not train before it is over.
  """
  return any(
    member.island == index and member.incarnation < incarnation
    for rnd in turn.rounds.values()
    for member in rnd.contributed
  )
