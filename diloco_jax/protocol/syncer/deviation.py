"""Warns of islands that differ from their peers for a long time (rule 5).

`judge` is the guard of revision 2, with which its event logs replay. Later
revisions use `norms.judge`.
"""

from collections.abc import Sequence
import statistics

from diloco_jax.protocol.settings import POSITIONS
from diloco_jax.protocol.syncer import data_sets
from diloco_jax.protocol.syncer import epochs
from diloco_jax.protocol.syncer import speeds
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.turn import Turn

# The causes of the warning `island_warning`, besides `state.LINKS`.
UPDATES, DIVERGED, HIGH_LOSS = 'updates', 'diverged', 'high_loss'
LEFT_OUT, LARGE_UPDATES, WORSE = 'left_out', 'large_updates', 'worse'
RISEN = 'risen'
IDLE_IN_QUORUM = 'idle_in_quorum'

NORM_FACTOR = (
  3.0  # An update this much longer than its peers' keeps its weight.
)
LOSS_FACTOR = 1.5  # A loss is far from another one above this ratio.
DIVERGED_WEIGHT = 0.01
LOSS_DECAY = 0.1  # The weight of one step at the run's pace in the mean loss.
PERIODS = 2  # A deviation is reported once it has lasted this long.
LEFT_OUT_PERIODS = (
  8  # So is an island with this many periods of unmerged steps.
)


def on_loss(turn: Turn, island: s.Island, loss: float) -> None:
  """Averages the loss over the same time on fast and slow islands."""
  old = island.losses or s.Losses(loss, loss, loss)
  decay = LOSS_DECAY
  if island.limit and (pace_s := speeds.pace_s(turn.pacers())):
    decay = min(0.5, decay * max(1.0, island.usual_s / pace_s))
  mean = (1 - decay) * old.mean + decay * loss
  turn.island(island.id, losses=s.Losses(old.first, mean, min(old.best, mean)))


def _peer_losses(turn: Turn, island: s.Island) -> s.Losses | None:
  found = [x.losses for x in turn.live() if x.losses and x.id != island.id]
  if turn.state.allows_for_data:
    alike = (
      x for x in turn.live() if data_sets.are_alike(turn, x.id, island.id)
    )
    found = [x.losses for x in alike if x.losses and x.id != island.id]
  columns = map(statistics.median_high, zip(*found, strict=True))
  return s.Losses(*columns) if found else None


def _loss_verdict(own: s.Losses | None, peers: s.Losses | None) -> str:
  """Other data can explain a high loss, but not one that rises or never falls."""
  if own is None or peers is None or peers.mean <= 0:
    return ''
  noise = 0.1 * peers.first  # Ratios of losses near zero mean nothing.
  if own.mean <= max(LOSS_FACTOR * peers.mean, peers.mean + noise):
    return ''
  has_risen = own.mean > max(LOSS_FACTOR * own.best, own.best + noise)
  peers_learn = peers.first > LOSS_FACTOR * peers.mean
  is_stuck = peers_learn and own.mean > 0.9 * max(own.first, peers.first)
  return DIVERGED if has_risen or is_stuck else HIGH_LOSS


def _excess(member: s.Member, peers: Sequence[s.Member]) -> float:
  """Returns a norm relative to the largest that its peers' norms explain."""
  assert member.contribution is not None
  steps = member.contribution.c_steps
  norms = [
    x.norm * max(1.0, steps / x.contribution.c_steps)
    for x in peers
    if x.contribution is not None
  ]
  bound = NORM_FACTOR * statistics.median_high(norms or [0.0])
  return member.norm / bound if bound else 0.0


def judge(turn: Turn, rnd: s.Round) -> s.Round:
  """Sets the trust in each contribution of a round that closes."""
  given = rnd.contributed
  for member in given:
    island = turn.islands[member.island]
    own, others = island.losses, _peer_losses(turn, island)
    cause = _loss_verdict(own, others)
    trust = DIVERGED_WEIGHT if cause == DIVERGED else 1.0
    peers = [x for x in given if x is not member]
    # Of two islands either may be at fault, so the loss has to agree.
    is_worse = own and others and own.mean > others.mean + abs(others.mean) / 10
    if (len(peers) > 1 or is_worse) and (excess := _excess(member, peers)) > 1:
      cause, trust = UPDATES, trust / excess / excess
    if trust < 1:
      rnd = turn.member(rnd, member.island, trust=trust)
    if cause or island.suspicion:
      _count(turn, island, cause)
  return rnd


def observe(turn: Turn, island: s.Island, cause: str) -> None:
  """Counts a contribution that deviates for this cause, or by its loss."""
  if not cause and _loss_verdict(island.losses, _peer_losses(turn, island)):
    cause = WORSE
  if cause or island.suspicion:
    _count(turn, island, cause)


def _count(turn: Turn, island: s.Island, cause: str) -> None:
  most = max(4, PERIODS * turn.settings.fragments)
  suspicion = min(most, island.suspicion + (1 if cause else -1))
  turn.island(island.id, suspicion=suspicion)
  if suspicion == most:
    _warn(turn, island, cause)


def warn_of_absence(turn: Turn) -> None:
  """Names the islands that take part in few merges, or in none."""
  settings = turn.settings
  for island in speeds.working(turn):
    lasted = turn.state.merges - island.limit_since
    is_lasting = lasted > PERIODS * settings.fragments
    if (
      island.limit in s.LINKS
      and is_lasting
      and not speeds.is_recovering(turn, island)
    ):
      _warn(turn, island, island.limit)
    merges, step = island.merged_at
    if (
      island.step - step > LEFT_OUT_PERIODS * settings.period
      and turn.state.merges - merges > LEFT_OUT_PERIODS * settings.fragments
    ):
      _warn(turn, island, LEFT_OUT)


def warn_of_quorum(turn: Turn, island: s.Island) -> None:
  """Names an island that mostly idles, if the quorum cannot do without it."""
  settings = turn.settings
  if settings.revision < POSITIONS or settings.quorum == 1:
    return
  idle = epochs.with_little_data(turn)
  present = sum(
    x.status not in (s.LEFT, s.LAPSED)
    for x in turn.islands.values()
    if not x.is_evaluator
  )
  if island.id in idle and present - len(idle) < (settings.quorum or present):
    _warn(turn, island, IDLE_IN_QUORUM)


def _warn(turn: Turn, island: s.Island, cause: str) -> None:
  if cause not in island.warned:
    turn.island(island.id, warned=(*island.warned, cause))
    ways = turn.settings.compressible
    turn.note(
      'island_warning',
      island=island.id,
      cause=cause,
      refusal=island.refusal,
      **({'compressible': ways} if ways else {}),
    )
