"""What may enter a merge (rule 5): reasons, norms, repeat offenders."""

import math
import statistics

from diloco_jax.protocol import messages as m
from diloco_jax.protocol.settings import SITES
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.turn import Turn

# Reasons that say that a contribution's content is bad. The others happen to
# healthy islands: they were late, or the round was closed before them.
OFFENCES = (
  'layout', 'shape', 'dtype', 'nonfinite', 'outlier', 'timeline', 'repeated',
  'counts',
)  # fmt: skip


def problem(
  turn: Turn,
  c: m.Contribution,
  rnd: s.Round | None,
  member: s.Member | None,
) -> str:
  """Why this contribution is refused before it is looked at; '' if not."""
  if c.fingerprint != turn.settings.fingerprint:
    return 'layout'
  if rnd is None or rnd.phase != s.COLLECTING:
    return 'late'
  if member is None or member.incarnation != c.incarnation:
    return 'round'
  if member.status == s.GONE:
    return 'gone'
  # A member whose connection was lost is pending again; what it had already
  # sent may still come.
  if member.status not in (s.ASKED, s.PENDING):
    return 'round'
  if c.fragment != rnd.fragment:
    return 'round'
  if c.c_steps < 1 or c.c_tokens < 0 or c.capture.incarnation != c.incarnation:
    return 'counts'
  return _base_problem(turn, c)


def _base_problem(turn: Turn, c: m.Contribution) -> str:
  piece = turn.fragments[c.fragment]
  incarnation = turn.state.incarnation
  if c.base > piece.version or c.base.incarnation != incarnation:
    return 'timeline'
  own = piece.included.get(c.island)
  if own is not None and own.incarnation == c.incarnation:
    if c.base < own.version:
      return 'stale_base'
    if c.capture <= own.capture:
      return 'repeated'
  return 'stale' if turn.is_stale(c.island, c.fragment, c.base) else ''


def outlier(turn: Turn, fragment: int, norm: float, c_steps: int) -> str:
  """Whether a norm is far outside the recent distribution.

  An island that was away brings the work of many steps at once, so that a
  norm is also held against what its steps would have made one by one.
  """
  if not math.isfinite(norm):
    return 'nonfinite'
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


def count_offence(turn: Turn, index: int, reason: str) -> None:
  """Count bad content, in a row; `quarantine` is for repeat offenders."""
  if reason in OFFENCES:
    turn.island(index, offences=turn.islands[index].offences + 1)


def upgrade(turn: Turn, revision: int) -> None:
  """Gives a resumed run the guards of a later revision."""
  turn.set(guards_upgraded=True, upgraded_to=revision)
  # The logs of the first upgrade, to revision 3, replay without this field.
  fields = {'revision': revision} if revision > SITES else {}
  turn.note('guards_upgraded', **fields)
