"""Limits the updates of broken islands, and spares those with other data (rule 5).

Updates are compared with the largest ones so far instead of with recent ones.
Peers that have converged and a decayed learning rate then tighten no limit. Recent
updates only serve a warning. A merge logs the peaks that it has changed, so that a
restarted syncer has those of the versions that it restores.
"""

from collections.abc import Mapping, Sequence
import math
import statistics

from diloco_jax.protocol import messages as m
from diloco_jax.protocol.settings import CATCH_UP
from diloco_jax.protocol.settings import LASTING_GUARD
from diloco_jax.protocol.settings import POSITIONS
from diloco_jax.protocol.syncer import data_sets
from diloco_jax.protocol.syncer import deviation
from diloco_jax.protocol.syncer import guard
from diloco_jax.protocol.syncer import schedule
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.turn import Turn

HISTORY_MIN = 4  # After this many merges, an island's own peak is a reference.
SURGE_MAX = 1e4  # No change of the learning rate explains a larger factor.
RISE = 2.5  # A norm has risen at this multiple of the island's recent ones.
RECENT_DECAY = 0.25
_PRESENT = (s.LIVE, s.QUARANTINED)


def _scaled(peak: s.Peak, steps: int) -> float:
  """Returns the norm that an update could have had with this many steps."""
  return peak.norm * max(1.0, steps / peak.steps)


def _has_diverged(island: s.Island) -> bool:
  """Returns whether an island's training loss has doubled since it joined."""
  own = island.losses
  return own is not None and own.mean - own.first > abs(own.first)


def _has_learned(island: s.Island) -> bool:
  """Returns whether its training loss has fallen by a tenth since it joined."""
  own = island.losses
  return own is not None and own.first - own.mean > abs(own.first) / 10


def _common_surge(turn: Turn, index: int, alone: float) -> float:
  """Returns the factor by which the other islands' norms have just risen."""
  others = [x.surge for x in turn.pacers() if x.id != index]
  return max(1.0, statistics.median_high(others or [alone]))


def _has_only_restored_norms(turn: Turn, piece: s.Fragment) -> bool:
  """Returns whether the peaks must stand in for the recent norms.

  A restarted syncer has no recent norms, although the run has trained for long
  enough to tell an outlier.
  """
  needed = turn.limits.norm_window_min
  return (
    turn.state.guard_revision >= LASTING_GUARD
    and len(piece.norms) < needed
    and piece.steps >= needed * turn.settings.period
  )


def _islands_with_known_data(turn: Turn, piece: s.Fragment) -> list[int]:
  """Returns the islands whose peaks come from the data that they have now.

  An island that has restarted with the syncer may have been given other data.
  """
  known = [k for k, x in piece.peaks.items() if x.merges]
  if turn.state.guard_revision < LASTING_GUARD:
    return known
  # The first updates of a run may be tiny, because of the warm-up.
  if all(x.merges == 1 for x in piece.peaks.values()):
    return []
  return known + [
    k
    for k, last in piece.included.items()
    if k in piece.peaks and last.incarnation == turn.islands[k].incarnation
  ]


def rejection(turn: Turn, c: m.Contribution, norm: float) -> str:
  """Returns why a contribution with this norm is rejected, or ''."""
  if not math.isfinite(norm):
    return 'nonfinite'
  if not turn.settings.guards:
    return ''
  reason = guard.outlier(turn, c.fragment, norm, c.c_steps)
  if not turn.state.allows_for_data:
    return reason
  island, piece = turn.islands[c.island], turn.fragments[c.fragment]
  peaks = piece.peaks.values()
  largest = max((_scaled(x, c.c_steps) for x in peaks), default=0.0)
  if largest and _has_only_restored_norms(turn, piece):
    reason = 'outlier'  # The peaks may still show that it is none.
  surge = norm / largest if largest else 0.0
  turn.island(c.island, surge=surge)
  factor = turn.limits.norm_factor_max
  if not reason or not largest or surge > SURGE_MAX:
    return reason
  is_stable = island.losses is not None and not _has_diverged(island)
  seen = _islands_with_known_data(turn, piece)
  is_new_data = c.island not in seen and not any(
    data_sets.are_alike(turn, c.island, k) for k in seen
  )
  # A higher learning rate shows in the peers too, or at least it persists.
  common = _common_surge(turn, c.island, island.surge * is_stable)
  if surge <= factor * common or (is_new_data and is_stable):
    return ''
  turn.island(c.island, was_limited=True)
  return reason


def _update(member: s.Member) -> s.Peak:
  assert member.contribution is not None
  return s.Peak(member.norm, member.contribution.c_steps)


def _batch(member: s.Member) -> float:
  assert member.contribution is not None
  return max(1.0, member.contribution.c_tokens / member.contribution.c_steps)


def _excess(
  piece: s.Fragment, member: s.Member, peers: Sequence[s.Member]
) -> float:
  """Returns a norm relative to the largest that these peers' norms explain."""
  steps, batch, norms = _update(member).steps, _batch(member), []
  for x in peers:
    peak, ratio = piece.peaks.get(x.island, s.Peak()), _batch(x) / batch
    # A smaller batch lengthens the updates of SGD, and shortens those of Adam.
    noise = math.sqrt(max(ratio, 1 / ratio))
    norms.append(noise * max(_scaled(_update(x), steps), _scaled(peak, steps)))
  bound = deviation.NORM_FACTOR * statistics.median_high(norms or [0.0])
  return member.norm / bound if bound else 0.0


def _growth(history: Mapping[int, s.Peak], member: s.Member) -> float:
  """Returns a norm relative to the island's history, or 1 if that is short."""
  peak = history.get(member.island, s.Peak())
  if peak.merges < HISTORY_MIN or not peak.norm:
    return 1.0
  return member.norm / _scaled(peak, _update(member).steps)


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
    return _has_diverged(turn.islands[member.island])
  common = max(
    1.0, statistics.median_high(_growth(piece.peaks, x) for x in peers)
  )
  return _growth(piece.peaks, member) > deviation.NORM_FACTOR * common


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


def _averaged(recent: s.Peak, member: s.Member) -> s.Peak:
  """Returns the moving average of the norm, for the steps of the new update."""
  update = _update(member)
  old = recent.norm * math.sqrt(update.steps / recent.steps)
  norm = schedule.moving(old or None, update.norm, RECENT_DECAY)
  return s.Peak(norm, update.steps, recent.merges + 1)


def _typical_growth(
  turn: Turn, before: Mapping[int, s.Peak], after: Mapping[int, s.Peak]
) -> float:
  """Returns the factor by which the median peak of present islands has grown.

  The product of these factors is the growth of that median, however many merges
  it took. A first update says nothing of growth, because it may cover a single
  step at a learning rate near zero.
  """
  present = [
    k
    for k, x in before.items()
    if turn.islands[k].status in _PRESENT and x.norm and x.merges != 1
  ]
  if not present:
    return 1.0
  old = statistics.median_high(before[k].norm for k in present)
  return statistics.median_high(after[k].norm for k in present) / old


def _growth_in_revision_5(
  rnd: s.Round, before: Mapping[int, s.Peak], after: Mapping[int, s.Peak]
) -> float:
  """Counts a common rise once for each merge that shows it, which inflates it."""
  known = [x.island for x in rnd.contributed if x.island in before]
  return statistics.median_high(
    [after[k].norm / before[k].norm for k in known if before[k].norm] or [1.0]
  )


def _age_history(
  turn: Turn,
  rnd: s.Round,
  peaks: dict[int, s.Peak],
  recent: dict[int, s.Peak],
) -> None:
  """Updates the norms of absent islands, which may miss a rising learning rate.

  Their recent norms expire, and their peaks grow as those of the others do.
  """
  before = turn.fragments[rnd.fragment].peaks
  absent = [k for k in before if turn.islands[k].status not in _PRESENT]
  if not absent:
    return
  if turn.state.guard_revision >= LASTING_GUARD:
    growth = _typical_growth(turn, before, peaks)
  else:
    growth = _growth_in_revision_5(rnd, before, peaks)
  for k in absent:
    peaks[k] = max(peaks[k], before[k]._replace(norm=growth * before[k].norm))
    recent.pop(k, None)


def _inherit_peaks(turn: Turn, rnd: s.Round) -> None:
  """Gives each new island the typical peak of the islands with its data.

  It may have joined at a low learning rate, and would then be a low reference.
  """
  peaks = turn.fragments[rnd.fragment].peaks
  inherited = {}
  for new in (x.island for x in rnd.contributed if x.island not in peaks):
    alike = sorted(peaks[k] for k in peaks if data_sets.are_alike(turn, new, k))
    if alike:
      inherited[new] = alike[(len(alike) - 1) // 2]._replace(merges=0)
  if inherited:
    turn.fragment(rnd.fragment, peaks={**peaks, **inherited})


def judge(turn: Turn, rnd: s.Round) -> s.Round:
  """Sets the trust in each contribution of a round that closes."""
  if not turn.settings.guards:
    return rnd
  if not turn.state.allows_for_data:
    return deviation.judge(turn, rnd) if turn.settings.pools else rnd
  before = turn.fragments[rnd.fragment].peaks
  if turn.state.guard_revision >= POSITIONS:
    _inherit_peaks(turn, rnd)
  piece, given = turn.fragments[rnd.fragment], rnd.contributed
  peaks = dict(piece.peaks)
  recent = dict(piece.recent)
  # No smaller norm is in excess, which saves comparing all pairs of islands.
  ordinary = deviation.NORM_FACTOR * statistics.median_low(
    [x.norm for x in given] or [0.0]
  )
  for member in given:
    peers, island = (
      [x for x in given if x is not member],
      turn.islands[member.island],
    )
    excess = _excess(piece, member, peers) if member.norm > ordinary else 0.0
    if not peers and island.was_limited:
      common = _common_surge(turn, island.id, island.surge)
      excess = island.surge / (deviation.NORM_FACTOR * common)
    is_limited = excess > 1 and (
      not peers or _is_broken(turn, piece, member, peers)
    )
    if is_limited != island.was_limited:
      island = turn.island(island.id, was_limited=is_limited)
    if is_limited:
      cause = deviation.UPDATES
      rnd = turn.member(rnd, member.island, trust=1 / excess / excess)
    else:
      cause = deviation.LARGE_UPDATES if excess > 1 else ''
      old = peaks.get(member.island, s.Peak())
      peaks[member.island] = max(old, _update(member))._replace(
        merges=old.merges + 1
      )
    if _has_risen(piece, member, peers):
      cause = cause or deviation.RISEN
    elif turn.state.guard_revision >= CATCH_UP:
      recent[island.id] = _averaged(recent.get(island.id, s.Peak()), member)
    deviation.observe(turn, island, cause)
  if turn.state.guard_revision >= POSITIONS:
    _age_history(turn, rnd, peaks, recent)
    changed = tuple(
      (k, x.norm, x.steps)
      for k, x in peaks.items()
      if x.norm > before.get(k, s.Peak()).norm
    )
    rnd = turn.round(rnd.id, peaks=changed)
  turn.fragment(rnd.fragment, peaks=peaks, recent=recent)
  return rnd
