"""Rejects a contribution by its header, before its payload is decoded.

Its *base* is the version from which the island took the steps. The reasons are:

  layout      It is of another model, or of another division into fragments.
  late        Its round has closed, and `uploads` does not keep it for the next one.
  round       The round does not expect it, or is of another fragment.
  gone        The round has given its island up.
  counts      Its steps, its tokens or its capture are impossible.
  timeline    This syncer has never made its base.
  stale_base  Its base lacks the island's last merge, whose steps it would repeat.
  repeated    Its capture is no newer than the island's last merged one.
  stale       Its base is too old; see `Policy.is_stale`.

`rounds` has already dropped those of an island's earlier incarnations.
"""

from diloco_jax.protocol import messages as m
from diloco_jax.protocol.syncer import policies
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.turn import Turn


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
  is_stale = policies.of(turn).is_stale(turn, c.island, c.fragment, c.base)
  return 'stale' if is_stale else ''
