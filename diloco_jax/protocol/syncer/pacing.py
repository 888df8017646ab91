"""Credits, rounds in flight, grace windows and timeouts (rules 1 and 3).

Each inner step earns its island a *credit*, and each round of the free policy costs
every live island n = H/P of them, so that a fragment is merged every H steps. An
island is *active* if it was seen to step within a few of its own step times. The
state is `Island.pace`, `SyncerState.pace` and `SyncerState.estimates`.

With `adaptive_overlap` a round opens as soon as it is due, so there are only as
many rounds in flight as their duration requires. The limit matters where a link
or a worker is saturated: more rounds would then only queue, hold memory and
make the merges staler.
"""

import itertools
import math
import statistics

from diloco_jax.protocol import messages as m
from diloco_jax.protocol.settings import FREE
from diloco_jax.protocol.settings import OVERWRITE
from diloco_jax.protocol.syncer import schedule
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.turn import Turn

HEADROOM = 2.0  # Measured times may grow by this factor without any effect.
MERGES_KEPT = 8  # The throughput is measured over this many merges.
_TRAVELS_KEPT = 8  # One answer in time among so many keeps an island awaited.


def step_s(turn: Turn) -> float:
  """Returns the step time of the island that sets the pace, or 0."""
  settings, islands = turn.settings, turn.pacers()
  if settings.follows_quorum:  # A fast island that has stalled sets no pace.
    islands = [x for x in islands if is_active(turn, x)] or islands
  times = sorted(
    max(x.speed.step_time_s, x.speed.interval_s)
    for x in islands
    if x.speed.step_time_s > 0
  )
  if times and settings.follows_quorum:
    return times[: settings.quorum or None][-1]
  return statistics.median_high(times) if times else 0.0


def _awaited_step_s(turn: Turn) -> float:
  """Returns the step time of the slowest island for which a round waits, or 0."""
  slowest_s = turn.slowest_step_s()
  if turn.settings.follows_quorum:
    return min(slowest_s, step_s(turn))
  return slowest_s


def is_active(turn: Turn, island: s.Island) -> bool:
  """Returns whether rounds wait for the credits of this island."""
  # An island that is stalled still reports, but finishes no steps.
  adaptive = turn.settings.adaptive_overlap
  seen_at = island.report.stepped_at if adaptive else island.report.reported_at
  patience_s = turn.limits.active_steps * max(
    island.speed.step_time_s, island.speed.interval_s
  )
  return island.speed.step_time_s > 0 and turn.now - seen_at <= patience_s


def set_credits(turn: Turn, index: int, credits: int) -> None:
  turn.update_island(index, 'pace', credits=credits)


def charged(turn: Turn, island: s.Island) -> int:
  """Returns the credits of an island after a round has opened."""
  stride = turn.settings.stride
  if not turn.settings.adaptive_overlap:
    return schedule.charge(island.pace.credits, stride)
  # Steps made while a silent island held up the round are kept, and an island
  # that was away returns without a debt that would hold up the others.
  most = stride + math.ceil(turn.limits.active_steps * island.speed.call_steps)
  least = (
    -2 * max(stride, island.speed.call_steps) if is_active(turn, island) else 0
  )
  return max(least, min(most, island.pace.credits - stride))


def is_late(turn: Turn) -> bool:
  """Returns whether most pacers lose credits if a round opens now."""
  pacers, stride = turn.pacers(), turn.settings.stride
  losers = sum(charged(turn, x) < x.pace.credits - stride for x in pacers)
  return 2 * losers > len(pacers)


def rounds_max(turn: Turn) -> int:
  """Returns how many rounds may be in flight while islands train."""
  settings, estimates = turn.settings, turn.state.estimates
  if not settings.adaptive_overlap:
    return max(1, settings.overlap)
  step = step_s(turn)
  round_s = max(
    HEADROOM * (estimates.unqueued_s or 0.0),
    turn.limits.quorum_timeout_steps * step,
  )
  round_s += max((x.grace_s for x in turn.rounds.values()), default=0.0)
  gaps = [b - a for a, b in itertools.pairwise(estimates.merged_at)]
  gap_s = statistics.median_low(gaps) if gaps else 0.0
  return _rounds(turn, round_s, max(settings.stride * step, gap_s))


def final_rounds_max(turn: Turn) -> int:
  """Returns how many rounds may be in flight when all of them are due."""
  settings = turn.settings
  if not settings.adaptive_overlap:
    return max(1, settings.overlap)
  round_s = turn.state.estimates.unqueued_s or 0.0
  return min(
    rounds_max(turn), _rounds(turn, round_s, settings.stride * step_s(turn))
  )


def _rounds(turn: Turn, round_s: float, gap_s: float) -> int:
  """Returns the rounds in flight if one opens every gap_s (Little's law)."""
  needed = math.ceil(round_s / gap_s) if gap_s > 0 else 1
  # A boundary after several steps answers as many more rounds at once.
  needed *= max((x.speed.call_steps for x in turn.pacers()), default=1)
  return min(turn.settings.fragments, max(1, turn.settings.overlap, needed))


def grace_s(turn: Turn, rnd: s.Round) -> float:
  """Returns how long a round that has its quorum waits for the others."""
  settings = turn.settings
  slowest_s = step = _awaited_step_s(turn)
  quorum_s = turn.now - rnd.opened_at
  sync_s = turn.state.estimates.sync_s
  least_s = settings.grace_steps_min * slowest_s
  cap_s = settings.grace_steps_max * slowest_s
  overlap = settings.overlap
  if settings.adaptive_grace:
    step, sync_s, cap_s = min(step, step_s(turn)), sync_s or 0.0, least_s
    if any(turn.islands[x.island].peer for x in rnd.undecided):
      cap_s += HEADROOM * max(quorum_s, _answer_s(turn))
      cap_s += turn.limits.active_steps * step
    if settings.adaptive_overlap:
      overlap = settings.fragments
  return schedule.grace_s(
    gamma=settings.grace_gamma,
    overlap_steps=overlap * settings.stride,
    step_s=step,
    quorum_s=quorum_s,
    sync_s=sync_s,
    least_s=least_s,
    cap_s=cap_s,
  )


def timeout_s(turn: Turn) -> float:
  """Returns how long a round waits for its quorum."""
  limits = turn.limits
  return 2 * HEADROOM * _answer_s(turn) + max(
    limits.quorum_timeout_floor_s,
    limits.quorum_timeout_steps * turn.slowest_step_s(),
  )


def _answer_s(turn: Turn) -> float:
  """Returns the slowest live island's answer time, discounting an outlier."""
  times = [x.pace.answer_s for x in turn.pacers() if x.pace.answer_s > 0]
  return schedule.slowest_step_s(times, turn.limits.winsor_factor)


def is_in_vain(turn: Turn, rnd: s.Round) -> bool:
  """Returns whether every missing answer needs longer than the grace window."""
  return all(
    x.status != s.INSPECTING
    and rnd.opened_at
    + min(turn.islands[x.island].pace.travel_s.get(rnd.fragment, [0.0]))
    > rnd.grace_until
    for x in rnd.undecided
  )


def _measure_travel(turn: Turn, c: m.Contribution) -> None:
  """A round that is no longer remembered has opened before all others."""
  opened = turn.state.pace.opened_at
  since = opened.get(c.round, min(opened.values(), default=turn.now))
  known = turn.islands[c.island].pace.travel_s
  times = (*known.get(c.fragment, ()), turn.now - since - c.held_s)
  turn.update_island(
    c.island, 'pace', travel_s={**known, c.fragment: times[-_TRAVELS_KEPT:]}
  )


def on_answer(turn: Turn, c: m.Contribution) -> None:
  """Measures the time since the round opened, even if the round has closed."""
  if not turn.settings.is_adaptive:
    return
  settings = turn.settings
  if settings.adopt == OVERWRITE and settings.adaptive_grace:
    _measure_travel(turn, c)
  opened_at = turn.state.pace.opened_at.get(c.round)
  if opened_at is None:
    return
  took_s, old_s = turn.now - opened_at, turn.islands[c.island].pace.answer_s
  # The estimate rises at once and falls slowly.
  mean_s = schedule.moving(old_s, took_s, turn.limits.estimate_decay)
  turn.update_island(c.island, 'pace', answer_s=max(took_s, mean_s))


def on_opened(turn: Turn, rnd: s.Round) -> None:
  """Remembers when the rounds of the last two periods opened."""
  if turn.settings.is_adaptive or turn.settings.pools:
    recent = list(turn.state.pace.opened_at.items())[
      -2 * turn.settings.fragments :
    ]
    turn.update('pace', opened_at={**dict(recent), rnd.id: rnd.opened_at})


def on_transferred(turn: Turn, c: m.Contribution, member: s.Member) -> None:
  """Moving averages of encoding and of the one-way transfer.

  What the exchange took beyond the island's own share is the pull's and the
  contribution's travel; a pull is small, so it all counts as the transfer.
  """
  old = turn.state.estimates
  decay = turn.limits.estimate_decay
  travel = max(0.0, turn.now - member.asked_at - max(0.0, c.held_s))
  turn.set(
    estimates=old._replace(
      encode_s=schedule.moving(old.encode_s, max(0.0, c.encode_s), decay),
      transfer_s=schedule.moving(old.transfer_s, travel, decay),
    )
  )


def on_closed(turn: Turn, rnd: s.Round) -> None:
  timed_out = not rnd.contributed and turn.now >= rnd.timeout_at
  turn.update('pace', empties=turn.state.pace.empties + 1 if timed_out else 0)


def on_merged(turn: Turn, merge_s: float) -> None:
  old = turn.state.estimates.merge_s
  turn.update(
    'estimates',
    merge_s=schedule.moving(old, merge_s, turn.limits.estimate_decay),
  )


def on_committed(turn: Turn, rnd: s.Round) -> None:
  """Measures a round's time, also where it did not queue, and the throughput."""
  old, took_s = turn.state.estimates, turn.now - rnd.opened_at
  decay = turn.limits.estimate_decay
  # The grace window is left out, because it is given up where time is short.
  round_s = schedule.moving(old.round_s, max(0.0, took_s - rnd.grace_s), decay)
  turn.update('estimates', round_s=round_s)
  if not turn.settings.adaptive_overlap:
    return
  if rnd.behind < max(1, turn.settings.overlap) or old.unqueued_s is None:
    unqueued_s = schedule.moving(old.unqueued_s, took_s, decay)
  else:
    unqueued_s = min(old.unqueued_s, took_s)
  merged_at = (*old.merged_at, turn.now)[-MERGES_KEPT:]
  turn.update('estimates', unqueued_s=unqueued_s, merged_at=merged_at)


def warn_of_quorum(turn: Turn, rnd: s.Round) -> None:
  """Says once that a merge had fewer islands than the configured quorum."""
  settings, count = turn.settings, len(rnd.contributed)
  if settings.mode != FREE or rnd.drain:
    return
  if count < settings.quorum and not turn.state.pace.warned_quorum:
    turn.update('pace', warned_quorum=True)
    turn.note('quorum_warning', quorum=settings.quorum, merged=count)


def warn_of_pace(turn: Turn) -> None:
  """Say once when rounds take too long for the period."""
  state, settings = turn.state, turn.settings
  step_s = _awaited_step_s(turn)
  round_s = state.estimates.round_s
  if settings.mode != FREE or state.pace.warned_pace or not step_s:
    return
  if round_s is None or state.merges < 2 * settings.fragments:
    return
  if state.phase != s.OPEN:
    return  # The final rounds wait for everybody, whatever the period is.
  round_steps = round_s / step_s
  in_flight = rounds_max(turn)
  reached = schedule.round_period_steps(
    period=settings.period,
    fragments=settings.fragments,
    overlap=in_flight,
    round_steps=round_steps,
  )
  if not schedule.is_stretched(reached, settings.period):
    return
  turn.update('pace', warned_pace=True)
  overlap = -int(-settings.fragments * round_steps // settings.period)
  turn.note(
    'pace_warning',
    round_steps=round(round_steps, 2),
    period=settings.period,
    reached=round(reached, 1),
    overlap_that_would_do=None if settings.adaptive_overlap else overlap,
    stride_that_would_do=-int(-round_steps // in_flight),
  )
