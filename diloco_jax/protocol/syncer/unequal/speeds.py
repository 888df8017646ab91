"""Finds the islands that set the pace, and what limits the others (rule 16)."""

from collections.abc import Sequence
import itertools
import operator
import statistics

from diloco_jax.protocol import messages as m
from diloco_jax.protocol import payload_sizes
from diloco_jax.protocol.syncer import columns
from diloco_jax.protocol.syncer import schedule
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.turn import Turn
from diloco_jax.protocol.syncer.unequal import catch_up

SAMPLES = 7  # Times are medians of this many measurements.
# The pace is that of the fastest islands that train this share of the tokens.
# It is below a half, so that an even split goes to the faster side.
PACE_SHARE = 0.4
SLOWER = 1.5  # An island keeps the pace unless it is slower by this factor.
MAJORITY = 0.55  # Just above a half, so that noise does not break a tie.
HANG_S = 15.0  # The end of a run waits for a pause that is shorter so far.
SLOW_UPLOAD_S = 0.25  # A busy host alone can cause shorter delays.


def sampled(times: Sequence[float], new: float) -> tuple[float, ...]:
  return (*times, new)[-SAMPLES:]


def on_step_time(turn: Turn, before: s.Island, report: m.Report) -> None:
  """Averages the time between an island's step boundaries."""
  step_time_s = before.speed.step_time_s
  call_steps = min(max(1, report.call_steps), turn.settings.budget)
  if report.step_time_s > 0:
    step_time_s = schedule.moving(
      step_time_s or None,
      report.step_time_s * call_steps,
      turn.limits.estimate_decay,
    )
  turn.update_island(
    before.id, 'speed', step_time_s=step_time_s, call_steps=call_steps
  )


def on_anchors(turn: Turn, answer: m.Anchors) -> None:
  """Takes over the step time that an island has told a recovering syncer."""
  turn.update_island(answer.island, 'speed', step_time_s=answer.step_time_s)


def on_upload(turn: Turn, island: s.Island, began_at: float) -> None:
  times = sampled(island.speed.upload_times, max(1e-6, turn.now - began_at))
  turn.update_island(
    island.id, 'speed', upload_times=times, uploaded_at=turn.now
  )


def stretch(turn: Turn, island: s.Island, interval_s: float) -> s.Island:
  """Notes that an island is told to take at least this long for each step."""
  usual_s = max(island.speed.busy_s, interval_s) if island.speed.busy_s else 0.0
  return turn.update_island(
    island.id, 'speed', interval_s=interval_s, usual_s=usual_s
  )


def on_report(turn: Turn, before: s.Island, report: m.Report) -> None:
  """Measures an island's step time and batch."""
  if report.step > before.report.step and report.step_time_s > 0:
    times = sampled(before.speed.step_times, report.step_time_s)
    tokens = (report.tokens - before.report.tokens) / (
      report.step - before.report.step
    )
    busy_s = statistics.median_low(times)
    batch = (
      tokens + 0.8 * (before.speed.batch - tokens)
      if before.speed.batch
      else tokens
    )
    turn.update_island(
      before.id,
      'speed',
      step_times=times,
      busy_s=busy_s,
      usual_s=max(busy_s, before.speed.interval_s),
      batch=max(1.0, batch),
    )


def tokens_per_s(island: s.Island) -> float:
  return (
    island.speed.batch / island.speed.usual_s if island.speed.usual_s else 0.0
  )


def upload_s(island: s.Island) -> float:
  """Returns how long a contribution occupies the uplink, or 0 if unknown."""
  times = island.speed.upload_times
  return statistics.median_low(times) if len(times) > 1 else 0.0


def boundary_s(island: s.Island) -> float:
  """Returns the longest wait until a capture or an adoption takes effect."""
  return island.speed.busy_s * (
    island.speed.call_steps
    + max(0, island.report.dispatched - island.report.step)
  )


def pace_s(islands: Sequence[s.Island]) -> float:
  """Returns the step time of the islands that do most of the work, or 0."""
  left = PACE_SHARE * sum(map(tokens_per_s, islands))
  for island in sorted(islands, key=operator.attrgetter('speed.usual_s')):
    left -= tokens_per_s(island)
    if left <= 0:
      return island.speed.usual_s
  return 0.0


def interval_s(turn: Turn) -> float:
  """Returns the time from the opening of one round to that of the next."""
  opened = turn.state.pace.opened_at.values()
  gaps = [b - a for a, b in itertools.pairwise(opened)]
  planned_s = turn.settings.stride * pace_s(turn.pacers())
  return max(planned_s, statistics.median_low(gaps or [0.0]))


def working(turn: Turn) -> list[s.Island]:
  """Returns the connected islands that have stepped within their own period."""
  steps = max(turn.limits.active_steps, turn.settings.period)
  return [
    x
    for x in turn.live()
    if x.peer
    and x.speed.usual_s
    and turn.now - x.report.stepped_at
    <= (steps + 3 * (x.speed.call_steps - 1)) * x.speed.usual_s
  ]


def _usual_s(island: s.Island) -> float | None:
  is_connected = columns.is_live(island) and island.peer
  return (island.speed.usual_s or None) if is_connected else None


def _working_until(island: s.Island, steps: float) -> float | None:
  if not (usual_s := _usual_s(island)):
    return None
  steps += 3 * (island.speed.call_steps - 1)
  return island.report.stepped_at + steps * usual_s - columns.MARGIN_S


def working_step_times(turn: Turn) -> list[float]:
  """Returns the step time of each `working` island, usually without a scan."""
  steps = max(turn.limits.active_steps, turn.settings.period)
  if turn.now < min(turn.column(_working_until, steps).groups, default=s.NEVER):
    return list(filter(None, turn.column(_usual_s).values.values()))
  return [x.speed.usual_s for x in working(turn)]


def is_silent(turn: Turn, island: s.Island, least_s: float) -> bool:
  """Returns whether an island's step has taken unusually long, and over `least_s`."""
  if not turn.settings.pools or island.report.state in (m.WAITING, m.IDLE):
    return False
  since = max(island.report.stepped_at, island.since)
  if island.report.state == m.TRAINING:
    since = max(since, island.report.state_since)
  step_s = (
    max(island.speed.step_time_s, island.speed.interval_s)
    or turn.limits.lease_s
  )
  return turn.now - since > max(least_s, turn.limits.active_steps * step_s)


def may_hang(turn: Turn, island: s.Island) -> bool:
  """Returns whether an island has been silent for long, without giving a reason."""
  return island.report.state in (m.TRAINING, m.PAUSED) and is_silent(
    turn, island, HANG_S
  )


def have_credits(turn: Turn, active: Sequence[s.Island]) -> bool:
  """Returns whether the islands that are due do most of the active ones' work."""
  holders = [x for x in active if x.pace.credits >= turn.settings.stride]
  least = min(len(active), turn.settings.quorum or len(active))
  due, total = (sum(map(tokens_per_s, x)) for x in (holders, active))
  return len(holders) >= least and due >= MAJORITY * total


def classify(turn: Turn) -> None:
  """Updates the limit of each working island, relative to the others."""
  islands = working(turn)
  if not islands:
    return
  gap_s = interval_s(turn)
  best_s = min(filter(None, map(upload_s, islands)), default=0.0)
  # The measured interval would hide a link that already holds up the rounds.
  planned_s = turn.settings.stride * pace_s(islands)
  slow_s = max(SLOW_UPLOAD_S, 1.1 * planned_s, 2 * best_s)
  limits = {x.id: _link_limit(turn, x, slow_s, gap_s) for x in islands}
  step_s = pace_s([x for x in islands if not limits[x.id]])
  for x in islands:
    if not limits[x.id] and x.speed.usual_s > SLOWER * step_s:
      limits[x.id] = s.COMPUTE if x.speed.busy_s > SLOWER * step_s else s.DATA
  # A quorum is the user's request to wait for that many islands.
  missing = turn.settings.quorum or len(islands)
  for x in sorted(
    islands,
    key=lambda x: (limits[x.id] in s.LINKS, x.speed.usual_s, upload_s(x)),
  ):
    limit = '' if missing > 0 and limits[x.id] != s.DATA else limits[x.id]
    missing -= 1
    if limit != x.speed.limit:
      turn.update_island(
        x.id, 'speed', limit=limit, limit_since=turn.state.merges
      )
    elif limit != x.speed.lasting_limit:
      _report(turn, x)


def _link_limit(
  turn: Turn, island: s.Island, slow_s: float, gap_s: float
) -> str:
  if upload_s(island) > slow_s:
    return s.UPLINK
  # An island whose steps are this long is behind on any link.
  has_long_steps = 2 * boundary_s(island) > turn.settings.fragments * gap_s
  return s.DOWNLINK if turn.is_behind(island) and not has_long_steps else ''


def is_recovering(turn: Turn, island: s.Island) -> bool:
  """Returns whether an island is behind on a link that will let it catch up."""
  if (
    island.speed.limit != s.DOWNLINK
    or not turn.has_history
    or not turn.keeps_up(island)
  ):
    return False
  # With a tenth of the link to spare, catching up takes less time than this.
  history = max(payload_sizes.history_length(x.ratio) for x in turn.fragments)
  periods = (
    turn.state.merges - island.speed.limit_since
  ) / turn.settings.fragments
  return periods <= catch_up.OVERDUE * history


def _report(turn: Turn, island: s.Island) -> None:
  """Logs a limit once it has lasted for a period."""
  is_silent = turn.now - island.report.stepped_at > 3 * island.speed.usual_s
  if (
    island.speed.limit == s.DOWNLINK and is_silent
  ):  # It may be a network partition.
    return
  if is_recovering(turn, island):
    return
  if turn.state.merges - island.speed.limit_since > turn.settings.fragments:
    turn.update_island(island.id, 'speed', lasting_limit=island.speed.limit)
    turn.note('island_limit', island=island.id, limit=island.speed.limit)
