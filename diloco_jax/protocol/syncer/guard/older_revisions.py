"""The guards of revisions 0 to 5, as differences from today's.

Stored event logs replay with these rules, so they must never change.

  0, 1  Any suspect norm is rejected, and all others have their full weight.
  2     Weights are lowered as if all islands had the same data.
  3     Peaks excuse a suspect norm and set the weights, but are not logged.
  4     Recent norms serve a warning.
  5     Peaks are inherited and logged. Those of absent islands grow too fast.

None of them suspects the first norms after a restart, or allows for a warm-up.
"""

from collections.abc import Mapping, Sequence
import statistics

from diloco_jax.protocol import messages as m
from diloco_jax.protocol.settings import CATCH_UP
from diloco_jax.protocol.settings import POSITIONS
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.guard import deviation
from diloco_jax.protocol.syncer.guard import outliers
from diloco_jax.protocol.syncer.guard import weighting
from diloco_jax.protocol.syncer.turn import Turn


def is_rejected(turn: Turn, c: m.Contribution, norm: float) -> bool:
  """Returns whether a contribution with a finite norm is rejected."""
  is_suspect = bool(outliers.outlier(turn, c.fragment, norm, c.c_steps))
  if not turn.state.allows_for_data:
    return is_suspect
  before = turn.islands[c.island]
  has_peak = outliers.record_surge(turn, c, norm)
  if not is_suspect:
    return False
  known = [k for k, x in turn.fragments[c.fragment].peaks.items() if x.merges]
  return not has_peak or outliers.lacks_excuse(turn, before, known)


def judge(turn: Turn, rnd: s.Round) -> s.Round:
  """Sets the trust in each contribution of a round that closes."""
  if not turn.state.allows_for_data:
    return judge_in_revision_2(turn, rnd) if turn.settings.pools else rnd
  if turn.state.guard_revision == POSITIONS:
    return weighting.judge(
      turn, rnd, lambda _, x, y: _growth_in_revision_5(rnd, x, y)
    )
  rnd = weighting.weigh(turn, rnd)
  if turn.state.guard_revision < CATCH_UP:
    turn.fragment(rnd.fragment, recent={})
  return rnd


def _growth_in_revision_5(
  rnd: s.Round, before: Mapping[int, s.Peak], after: Mapping[int, s.Peak]
) -> float:
  """Counts a common rise once for each merge that shows it, which inflates it."""
  known = [x.island for x in rnd.contributed if x.island in before]
  return statistics.median_high(
    [after[k].norm / before[k].norm for k in known if before[k].norm] or [1.0]
  )


def judge_in_revision_2(turn: Turn, rnd: s.Round) -> s.Round:
  """Lowers the weight of an island whose loss or norm is far above its peers."""
  given = rnd.contributed
  for member in given:
    island = turn.islands[member.island]
    own, others = (
      island.health.losses,
      deviation.median_losses(island, turn.live()),
    )
    cause = deviation.loss_verdict(own, others)
    trust = deviation.DIVERGED_WEIGHT if cause == deviation.DIVERGED else 1.0
    peers = [x for x in given if x is not member]
    # Of two islands either may be at fault, so the loss has to agree.
    is_worse = own and others and own.mean > others.mean + abs(others.mean) / 10
    if (len(peers) > 1 or is_worse) and (excess := _excess(member, peers)) > 1:
      cause, trust = deviation.UPDATES, trust / excess / excess
    if trust < 1:
      rnd = turn.member(rnd, member.island, trust=trust)
    if cause or island.health.suspicion:
      deviation.count(turn, island, cause)
  return rnd


def _excess(member: s.Member, peers: Sequence[s.Member]) -> float:
  """Returns a norm relative to the largest that its peers' norms explain."""
  assert member.contribution is not None
  steps = member.contribution.c_steps
  norms = [
    x.norm * max(1.0, steps / x.contribution.c_steps)
    for x in peers
    if x.contribution is not None
  ]
  bound = deviation.NORM_FACTOR * statistics.median_high(norms or [0.0])
  return member.norm / bound if bound else 0.0
