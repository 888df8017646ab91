"""Lowers the weight of a broken island, and spares one that only has other data.

The *peers* of a contribution are the others in its round. Each explains the larger of
its norm and its peak (see `references`), adjusted for steps and batch size. The
*excess* of a contribution is its norm relative to three times the median of those.

If the excess is above 1 and `_is_broken` finds no other explanation, the update is
*limited*: its weight is divided by the square of the excess, and it raises no peak.
It is not rejected, and is no offence. If all updates of a round are limited, `merging`
scales their mean to zero.
"""

from collections.abc import Mapping, Sequence
import math
import statistics

from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.data import data_sets
from diloco_jax.protocol.syncer.guard import deviation
from diloco_jax.protocol.syncer.guard import outliers
from diloco_jax.protocol.syncer.guard import references
from diloco_jax.protocol.syncer.turn import Turn

HISTORY_MIN = 4  # After this many merges, an island's own peak is a reference.
RISE = 2.5  # A norm has risen at this multiple of the island's recent ones.


def judge(turn: Turn, rnd: s.Round) -> s.Round:
  """Weighs a closing round, and updates the peaks."""
  logged = turn.fragments[rnd.fragment].peaks
  references.inherit_peaks(turn, rnd)
  before = turn.fragments[rnd.fragment].peaks
  rnd = weigh(turn, rnd)
  after = turn.fragments[rnd.fragment].peaks
  growth = references.typical_growth(turn, before, after)
  references.age(turn, rnd.fragment, before, growth)
  return references.log(turn, rnd, logged)


def weigh(turn: Turn, rnd: s.Round) -> s.Round:
  """Sets the trust in each contribution, and the references of its island."""
  piece = turn.fragments[rnd.fragment]
  given = rnd.contributed
  peaks = dict(piece.peaks)
  recent = dict(piece.recent)
  # No smaller norm is in excess, which saves comparing all pairs of islands.
  ordinary = deviation.NORM_FACTOR * statistics.median_low(
    [x.norm for x in given] or [0.0]
  )
  for member in given:
    island = turn.islands[member.island]
    peers = [x for x in given if x is not member]
    if peers:
      excess = _excess(piece, member, peers) if member.norm > ordinary else 0.0
      is_limited = excess > 1 and _is_broken(turn, piece, member, peers)
    else:
      excess = _excess_alone(turn, island)
      is_limited = excess > 1
    if is_limited != island.trust.was_limited:
      island = turn.update_island(island.id, 'trust', was_limited=is_limited)
    if is_limited:
      cause = deviation.UPDATES
      rnd = turn.member(rnd, island.id, trust=1 / excess / excess)
    else:
      cause = deviation.LARGE_UPDATES if excess > 1 else ''
      old = peaks.get(island.id, s.Peak())
      peak = max(old, references.update_of(member))
      peaks[island.id] = peak._replace(merges=old.merges + 1)
    if _has_risen(piece, member, peers):
      cause = cause or deviation.RISEN
    else:
      old = recent.get(island.id, s.Peak())
      recent[island.id] = references.averaged(old, member)
    deviation.observe(turn, island, cause)
  turn.fragment(rnd.fragment, peaks=peaks, recent=recent)
  return rnd


def _excess_alone(turn: Turn, island: s.Island) -> float:
  """Without peers, only an island whose last update was too large has an excess."""
  if not island.trust.was_limited:
    return 0.0
  common = outliers.common_surge(turn, island.id, island.trust.surge)
  return island.trust.surge / (deviation.NORM_FACTOR * common)


def _excess(
  piece: s.Fragment, member: s.Member, peers: Sequence[s.Member]
) -> float:
  """Returns a norm relative to the largest that these peers' norms explain."""
  steps, batch, norms = references.update_of(member).steps, _batch(member), []
  for x in peers:
    peak, ratio = piece.peaks.get(x.island, s.Peak()), _batch(x) / batch
    # A smaller batch lengthens the updates of SGD, and shortens those of Adam.
    noise = math.sqrt(max(ratio, 1 / ratio))
    norms.append(
      noise
      * max(
        references.scaled(references.update_of(x), steps),
        references.scaled(peak, steps),
      )
    )
  bound = deviation.NORM_FACTOR * statistics.median_high(norms or [0.0])
  return member.norm / bound if bound else 0.0


def _batch(member: s.Member) -> float:
  assert member.contribution is not None
  return max(1.0, member.contribution.c_tokens / member.contribution.c_steps)


def _is_broken(
  turn: Turn, piece: s.Fragment, member: s.Member, peers: Sequence[s.Member]
) -> bool:
  """Returns whether other data cannot explain an island's large update."""
  known = {k for k, x in piece.peaks.items() if x.merges >= HISTORY_MIN}
  alike = [
    x for x in peers if data_sets.are_alike(turn, x.island, member.island)
  ]
  # A single peer may be the broken one, unless it is seen to learn.
  is_majority = sum(x.island in known for x in alike) > 1
  if is_majority or any(_has_learned(turn.islands[x.island]) for x in alike):
    return _excess(piece, member, alike) > 1
  if member.island not in known:
    return outliers.has_diverged(turn.islands[member.island])
  common = max(
    1.0, statistics.median_high(_growth(piece.peaks, x) for x in peers)
  )
  return _growth(piece.peaks, member) > deviation.NORM_FACTOR * common


def _has_learned(island: s.Island) -> bool:
  """Returns whether its training loss has fallen by a tenth since it joined."""
  own = island.health.losses
  return own is not None and own.first - own.mean > abs(own.first) / 10


def _growth(history: Mapping[int, s.Peak], member: s.Member) -> float:
  """Returns a norm relative to the island's history, or 1 if that is short."""
  peak = history.get(member.island, s.Peak())
  if peak.merges < HISTORY_MIN or not peak.norm:
    return 1.0
  return member.norm / references.scaled(
    peak, references.update_of(member).steps
  )


def _has_risen(
  piece: s.Fragment, member: s.Member, peers: Sequence[s.Member]
) -> bool:
  """Returns whether a norm has risen much more than those of the peers."""
  rise = _growth(piece.recent, member)
  if rise <= RISE or not peers:
    return False
  return rise > RISE * statistics.median_high(
    _growth(piece.recent, x) for x in peers
  )
