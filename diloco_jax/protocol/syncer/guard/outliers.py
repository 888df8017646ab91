"""Rejects a contribution whose norm is far larger than any healthy island's.

Let F be `limits.norm_factor_max`. The *surge* of a contribution is its norm relative
to the largest peak of any island (see `references`). All comparisons allow a longer
contribution a larger norm. It is rejected if both of these hold:

1. It is *suspect*: its norm exceeds F times the median of the fragment's last accepted
   ones. While there are too few of those, nothing is suspect early in a run. Later,
   which means after a restart of the syncer, everything is if a peak was restored.
2. Nothing *excuses* it. One excuse is a surge of at most F, or of F times the median
   surge of the other pacers. Without any, the island's own previous surge counts if
   its loss is stable. The other is data that may be new, again with a stable loss.
   There is no excuse above SURGE_MAX, or while the fragment has no peak.

A rise that nothing excuses can still become normal; see `consensus`.
"""

from collections.abc import Sequence
import statistics

from diloco_jax.protocol import messages as m
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.data import data_sets
from diloco_jax.protocol.syncer.guard import references
from diloco_jax.protocol.syncer.turn import Turn

SURGE_MAX = 1e4  # One update cannot show that a larger factor is healthy.


def is_rejected(turn: Turn, c: m.Contribution, norm: float) -> bool:
  """Applies the rule to a finite norm, and records the island's surge."""
  piece = turn.fragments[c.fragment]
  before = turn.islands[c.island]
  has_peak = record_surge(turn, c, norm)
  is_suspect = outlier(turn, c.fragment, norm, c.c_steps) or (
    has_peak and _has_only_restored_norms(turn, piece)
  )
  if not is_suspect:
    return False
  return not has_peak or lacks_excuse(
    turn,
    before,
    _islands_with_known_data(turn, piece),
    is_repeat=c.fragment in before.evidence.untried,
  )


def record_surge(turn: Turn, c: m.Contribution, norm: float) -> bool:
  """Records a contribution's surge, and returns whether any peak defines it."""
  piece = turn.fragments[c.fragment]
  peaks = piece.confirmed, *piece.peaks.values()
  largest = max([references.scaled(x, c.c_steps) for x in peaks])
  turn.update_island(
    c.island, 'trust', surge=norm / largest if largest else 0.0
  )
  return largest > 0


def outlier(turn: Turn, fragment: int, norm: float, c_steps: int) -> str:
  """Whether a finite norm is far outside the recent distribution.

  An island that was away brings the work of many steps at once, so that a
  norm is also held against what its steps would have made one by one.
  """
  seen = turn.fragments[fragment].norms
  if len(seen) < turn.limits.norm_window_min:
    return ''
  if norm <= turn.limits.norm_factor_max * min(seen)[0]:
    return ''  # no median is less than the least
  usual = statistics.median([x for x, _ in seen])
  a_step = statistics.median([x / steps for x, steps in seen])
  bound = turn.limits.norm_factor_max * max(usual, a_step * c_steps)
  return 'outlier' if norm > bound > 0 else ''


def remember_norm(turn: Turn, fragment: int, norm: float, c_steps: int) -> None:
  piece = turn.fragments[fragment]
  norms = (*piece.norms, (norm, c_steps))[-turn.limits.norm_window :]
  turn.fragment(fragment, norms=norms)


def _has_only_restored_norms(turn: Turn, piece: s.Fragment) -> bool:
  """Returns whether the peaks must stand in for the recent norms.

  A restarted syncer has no recent norms, although the run has trained for long
  enough to tell an outlier.
  """
  needed = turn.limits.norm_window_min
  return (
    len(piece.norms) < needed and piece.steps >= needed * turn.settings.period
  )


def lacks_excuse(
  turn: Turn, before: s.Island, known: Sequence[int], *, is_repeat: bool = False
) -> bool:
  """Returns whether an island's suspect contribution is rejected.

  Args:
    turn: The turn, in which the contribution's surge is recorded.
    before: The island with its previous surge.
    known: The islands whose data the peaks are known to stem from.
    is_repeat: Whether it follows a reset. Momentum can repeat a corrupt gradient
      on several islands, so only `consensus`, which checks the losses, then counts
      the other islands' surges.
  """
  index = before.id
  surge = turn.islands[index].trust.surge
  if surge > SURGE_MAX:
    return True
  is_stable = before.health.losses is not None and not has_diverged(before)
  is_new_data = index not in known and not any(
    data_sets.are_alike(turn, index, k) for k in known
  )
  if is_new_data and is_stable:
    return False
  # A higher learning rate shows in the peers too, or at least it persists.
  common = common_surge(turn, index, before.trust.surge * is_stable)
  if surge <= turn.limits.norm_factor_max * (1.0 if is_repeat else common):
    return False
  turn.update_island(index, 'trust', was_limited=True)
  return True


def _islands_with_known_data(turn: Turn, piece: s.Fragment) -> list[int]:
  """Returns the islands whose peaks come from the data that they have now.

  An island that has restarted with the syncer may have been given other data.
  """
  # The first updates of a run may be tiny, because of the warm-up.
  if all(x.merges == 1 for x in piece.peaks.values()):
    return []
  return [k for k, x in piece.peaks.items() if x.merges] + [
    k
    for k, last in piece.included.items()
    if k in piece.peaks and last.incarnation == turn.islands[k].incarnation
  ]


def common_surge(turn: Turn, index: int, alone: float) -> float:
  """Returns the factor by which the other islands' norms have just risen."""
  others = [x.trust.surge for x in turn.pacers() if x.id != index]
  return max(1.0, statistics.median_high(others or [alone]))


def has_diverged(island: s.Island) -> bool:
  """Returns whether an island's training loss has doubled since it joined."""
  own = island.health.losses
  return own is not None and own.mean - own.first > abs(own.first)
