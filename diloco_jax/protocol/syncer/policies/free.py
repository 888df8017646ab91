"""Decoupled DiLoCo's rounds, for which no island ever waits (rule 1).

A *pacer* is an island that `speeds` has not found to be slow. The next slot's round
opens when a majority of the active pacers, and at least the quorum, have taken
n = H/P steps since the last one, which `pacing` counts as credits. With
`settings.pools`, that is a majority by tokens per second, and with
`settings.follows_quorum`, the quorum suffices. A paid retry needs no new steps, and
neither does a round for the last steps of an island whose loop has ended.

A fragment has one round at a time, and `pacing` limits the rounds in flight. The
members are the islands that can answer promptly, as `uploads.members` finds them. A
round waits for `settings.quorum` contributions until its timeout.
"""

from collections.abc import Iterable, Iterator
import itertools
import operator
from typing import cast

from diloco_jax.protocol import messages as m
from diloco_jax.protocol.settings import Settings
from diloco_jax.protocol.syncer import budget
from diloco_jax.protocol.syncer import columns
from diloco_jax.protocol.syncer import pacing
from diloco_jax.protocol.syncer import schedule
from diloco_jax.protocol.syncer import slot_order
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.policies.base import Opening
from diloco_jax.protocol.syncer.policies.base import Policy
from diloco_jax.protocol.syncer.turn import Turn
from diloco_jax.protocol.syncer.unequal import speeds
from diloco_jax.protocol.syncer.unequal import uploads

# The timeout doubles after a round that has timed out empty, at most this often.
LONGER_MAX = 3


class Free(Policy):
  """Opens rounds at the pace of the islands that do most of the work."""

  has_fixed_schedule = False
  resumes_unmerged_steps = True

  def on_report(self, turn: Turn, before: s.Island, report: m.Report) -> None:
    steps = report.step - before.report.step
    if before.report.baseline and steps > 0:
      pacing.set_credits(turn, before.id, before.pace.credits + steps)

  def due(self, turn: Turn) -> Iterator[Opening]:
    for slot in iter(lambda: slot_order.upcoming(turn), None):
      is_paid = slot_order.is_paid(turn, slot)
      if _have_steps(turn, is_paid):
        in_flight_max = pacing.rounds_max(turn)
      elif turn.settings.stops_by_steps and budget.is_work_left_behind(turn):
        in_flight_max = pacing.final_rounds_max(turn)
        is_paid = True
      else:
        return
      if len(turn.rounds) >= in_flight_max:
        return
      slot_order.take(turn, slot)
      is_late = not is_paid and pacing.is_late(turn)
      if not is_paid:
        for island in turn.live():
          pacing.set_credits(turn, island.id, pacing.charged(turn, island))
      yield _opening(turn, slot)._replace(is_late=is_late)


def _speed_if_due(island: s.Island, stride: int) -> float | None:
  is_due = columns.is_live(island) and island.pace.credits >= stride
  return speeds.tokens_per_s(island) if is_due else None


def _active_until(island: s.Island, settings: Settings) -> float:
  """Returns a time until which an island is certainly an active pacer."""
  speed, report = island.speed, island.report
  if not columns.is_live(island) or speed.limit or speed.step_time_s <= 0:
    return -s.NEVER
  adaptive = settings.adaptive_overlap
  seen_at = report.stepped_at if adaptive else report.reported_at
  step_s = max(speed.step_time_s, speed.interval_s)
  return seen_at + settings.limits.active_steps * step_s - columns.MARGIN_S


def _are_too_few(turn: Turn) -> bool:
  """Returns whether all islands with credits together cannot open a round."""
  settings = turn.settings
  due = turn.column(_speed_if_due, settings.stride)
  if not due.groups:
    return True
  until = turn.column(_active_until, settings).values.values()
  now = itertools.repeat(turn.now)
  is_active = map(operator.lt, now, cast(Iterable[float], until))
  rates = turn.column(speeds.tokens_per_s).values.values()
  active = list(itertools.compress(rates, is_active))
  holders = sum(map(len, due.groups.values()))
  if holders < min(len(active), settings.quorum or len(active)):
    return True
  if settings.follows_quorum:
    return False
  if not settings.pools:
    return holders < len(active) / 2
  due_rate = sum(filter(None, due.values.values()))
  # The factor allows for the rounding of sums over other islands.
  return due_rate < 0.999 * speeds.MAJORITY * sum(filter(None, active))


def _have_steps(turn: Turn, is_paid: bool) -> bool:
  """Returns whether the islands have trained enough for another round."""
  settings = turn.settings
  if not is_paid and _are_too_few(turn):
    return False  # This answers most events without a scan.
  active = [x for x in turn.pacers() if pacing.is_active(turn, x)]
  if is_paid or not active:
    return bool(active)
  holders = sum(x.pace.credits >= settings.stride for x in active)
  if settings.follows_quorum:
    return holders >= min(len(active), settings.quorum or len(active))
  if settings.pools:  # The majority is one of tokens per second.
    return speeds.have_credits(turn, active)
  return holders >= schedule.holders_needed(len(active), settings.quorum)


def _opening(turn: Turn, slot: int) -> Opening:
  fragment = slot % len(turn.fragments)
  # Where nothing has come in time, the links may need longer.
  longer = 2 ** min(turn.state.pace.empties, LONGER_MAX)
  return Opening(
    fragment,
    slot,
    uploads.members(turn, fragment),
    quorum=turn.settings.quorum,
    timeout_at=turn.now + longer * pacing.timeout_s(turn),
  )
