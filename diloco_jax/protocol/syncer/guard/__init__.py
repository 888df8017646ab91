"""Keeps the updates of broken islands out of the model (rule 5).

A contribution passes three checks, of which only the first two can reject it:

1. `problem` checks its header when it arrives (`validity`).
2. The driver decodes it, and rejects a wrong shape or type. Then `inspect` checks its
   norm, and rejects NaN, infinity and extreme outliers (`outliers`), unless all
   islands have repeated them (`consensus`, `steadiness`).
3. `judge` compares it with its peers when the round closes, and may lower its weight
   (`weighting`). The updates that keep their weight set the `references`.

`quarantine` suspends an island that keeps sending bad content, and `deviation` only
warns. Without `settings.guards`, any finite norm passes with its full weight.

The state is `Island.trust`, `health` and `evidence`, and `Fragment.norms`, `peaks`,
`recent`, `confirmed` and `is_stalled`.
"""

import math

from diloco_jax.protocol import messages as m
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.guard import consensus
from diloco_jax.protocol.syncer.guard import outliers
from diloco_jax.protocol.syncer.guard import weighting
from diloco_jax.protocol.syncer.guard.validity import problem as problem
from diloco_jax.protocol.syncer.turn import Turn

# Reasons that say that a contribution's content is bad. The others happen to
# healthy islands: they were late, or the round was closed before them.
OFFENCES = (
  'layout', 'shape', 'dtype', 'nonfinite', 'outlier', 'timeline', 'repeated',
  'counts',
)  # fmt: skip


def inspect(turn: Turn, c: m.Contribution, norm: float) -> str:
  """Returns why a decoded contribution is rejected, or accepts it and returns ''."""
  if reason := rejection(turn, c, norm):
    return reason
  outliers.remember_norm(turn, c.fragment, norm, c.c_steps)
  consensus.on_accepted(turn, c)
  if turn.islands[c.island].trust.offences:
    turn.update_island(c.island, 'trust', offences=0)
  return ''


def rejection(turn: Turn, c: m.Contribution, norm: float) -> str:
  """Returns why a contribution with this norm is rejected, or ''."""
  if not math.isfinite(norm):
    return 'nonfinite'
  if not turn.settings.guards:
    return ''
  is_outlier = outliers.is_rejected(turn, c, norm)
  if not is_outlier and not consensus.doubts(turn, c, norm):
    return ''
  return '' if consensus.accepts(turn, c, norm) else 'outlier'


def judge(turn: Turn, rnd: s.Round) -> s.Round:
  """Sets the trust in each contribution of a round that closes."""
  if not turn.settings.guards:
    return rnd
  return weighting.judge(turn, rnd)


def on_rejected(turn: Turn, index: int, reason: str) -> None:
  """Remembers why a contribution of an island was rejected."""
  turn.update_island(index, 'health', refusal=reason)
  count_offence(turn, index, reason)


def count_offence(turn: Turn, index: int, reason: str) -> None:
  """Count bad content, in a row; `quarantine` is for repeat offenders."""
  if reason in OFFENCES:
    turn.update_island(
      index, 'trust', offences=turn.islands[index].trust.offences + 1
    )
