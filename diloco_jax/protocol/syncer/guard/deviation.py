"""Warns of islands that differ from their peers for a long time.

A contribution *deviates* if `weighting` names a cause, or if its island's training loss
is far above that of the islands with the same data. Each cause is logged once for an
incarnation. The state is `Island.health`, whose losses the guard's checks read too.
"""

from collections.abc import Iterable
import math
import statistics

from diloco_jax.protocol import messages as m
from diloco_jax.protocol.syncer import columns
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.data import data_sets
from diloco_jax.protocol.syncer.data import epochs
from diloco_jax.protocol.syncer.turn import Turn
from diloco_jax.protocol.syncer.unequal import speeds

# The causes of the warning `island_warning`, besides `state.LINKS`.
UPDATES = 'updates'
LEFT_OUT, LARGE_UPDATES, WORSE = 'left_out', 'large_updates', 'worse'
RISEN = 'risen'
IDLE_IN_QUORUM = 'idle_in_quorum'

# An update this much longer than its peers' keeps its weight.
NORM_FACTOR = 3.0
LOSS_FACTOR = 1.5  # A loss is far from another one above this ratio.
LOSS_DECAY = 0.1  # The weight of one step at the run's pace in the mean loss.
_SLOW = 1.5  # A step time, relative to the run's pace.
PERIODS = 2  # A deviation is reported once it has lasted this long.
# So is an island with this many periods of unmerged steps.
LEFT_OUT_PERIODS = 8


def on_report(turn: Turn, before: s.Island, report: m.Report) -> None:
  """Follows an island's loss. `before` predates the report."""
  island = turn.islands[before.id]
  if turn.settings.pools and not before.report.baseline:  # It has just started.
    turn.update_island(
      island.id, 'health', merged_at=(turn.state.merges, island.report.step)
    )
  if report.loss is not None and report.step > before.report.step:
    on_loss(turn, island, report.loss)


def on_merged(turn: Turn, island: s.Island) -> None:
  merged_at = turn.state.merges, island.report.dispatched
  turn.update_island(island.id, 'health', merged_at=merged_at, refusal='')


def on_loss(turn: Turn, island: s.Island, loss: float) -> None:
  """Averages the loss over the same time on fast and slow islands."""
  old = island.health.losses or s.Losses(loss, loss, loss)
  decay = LOSS_DECAY
  if island.speed.limit and (pace_s := speeds.pace_s(turn.pacers())):
    decay = min(0.5, decay * max(1.0, island.speed.usual_s / pace_s))
  mean = (1 - decay) * old.mean + decay * loss
  turn.update_island(
    island.id, 'health', losses=s.Losses(old.first, mean, min(old.best, mean))
  )


def median_losses(
  island: s.Island, peers: Iterable[s.Island]
) -> s.Losses | None:
  """Returns the median losses of these islands, apart from one."""
  found = [
    x.health.losses for x in peers if x.health.losses and x.id != island.id
  ]
  columns = map(statistics.median_high, zip(*found, strict=True))
  return s.Losses(*columns) if found else None


def _is_far_above(own: s.Losses | None, peers: s.Losses | None) -> bool:
  if own is None or peers is None or peers.mean <= 0:
    return False
  noise = 0.1 * peers.first  # Ratios of losses near zero mean nothing.
  return not own.mean <= max(LOSS_FACTOR * peers.mean, peers.mean + noise)


def _current_losses(turn: Turn, island: s.Island) -> s.Losses | None:
  """Without pooling, a slow island's mean lags behind a loss that is falling."""
  own, newest = island.health.losses, island.report.loss
  if turn.settings.pools:
    return own
  is_slow = island.speed.usual_s > _SLOW * speeds.pace_s([*turn.live()])
  if own is None or newest is None or not is_slow:
    return own
  return s.Losses(own.first, min(own.mean, newest), own.best)


def _mean_loss(island: s.Island) -> float | None:
  losses = island.health.losses
  if losses is None or not columns.is_live(island):
    return None
  return -math.inf if math.isnan(losses.mean) else losses.mean


def _may_be_worse(turn: Turn, island: s.Island) -> bool:
  """No median is below the lowest loss, which saves most comparisons."""
  lowest = min(turn.column(_mean_loss).groups, default=math.inf)
  own = island.health.losses
  return own is not None and not own.mean <= LOSS_FACTOR * lowest


def observe(turn: Turn, island: s.Island, cause: str) -> None:
  """Counts a contribution that deviates for this cause, or by its loss."""
  alike = (x for x in turn.live() if data_sets.are_alike(turn, x.id, island.id))
  if not cause and _may_be_worse(turn, island):
    own, peers = _current_losses(turn, island), median_losses(island, alike)
    cause = WORSE if _is_far_above(own, peers) else cause
  if cause or island.health.suspicion:
    count(turn, island, cause)


def count(turn: Turn, island: s.Island, cause: str) -> None:
  """Raises the suspicion for a cause, or lowers it without one."""
  most = max(4, PERIODS * turn.settings.fragments)
  suspicion = min(most, island.health.suspicion + (1 if cause else -1))
  turn.update_island(island.id, 'health', suspicion=suspicion)
  if suspicion == most:
    _warn(turn, island, cause)


def warn_of_absence(turn: Turn) -> None:
  """Names the islands that take part in few merges, or in none."""
  settings = turn.settings
  for island in speeds.working(turn):
    lasted = turn.state.merges - island.speed.limit_since
    is_lasting = lasted > PERIODS * settings.fragments
    if (
      island.speed.limit in s.LINKS
      and is_lasting
      and not speeds.is_recovering(turn, island)
    ):
      _warn(turn, island, island.speed.limit)
    merges, step = island.health.merged_at
    if (
      island.report.step - step > LEFT_OUT_PERIODS * settings.period
      and turn.state.merges - merges > LEFT_OUT_PERIODS * settings.fragments
    ):
      _warn(turn, island, LEFT_OUT)


def warn_of_quorum(turn: Turn, island: s.Island) -> None:
  """Names an island that mostly idles, if the quorum cannot do without it."""
  settings = turn.settings
  if settings.quorum == 1:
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
  if cause not in island.health.warned:
    turn.update_island(
      island.id, 'health', warned=(*island.health.warned, cause)
    )
    ways = turn.settings.compressible
    # Islands whose task declares no data may well have chosen different rows.
    may_differ = (
      cause == WORSE and not turn.state.ledger.accounts[island.id].key
    )
    turn.note(
      'island_warning',
      island=island.id,
      cause=cause,
      refusal=island.health.refusal,
      **({'compressible': ways} if ways else {}),
      **({'data_may_differ': True} if may_differ else {}),
    )
