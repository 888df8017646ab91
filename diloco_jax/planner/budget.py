"""The time, traffic and cost of a whole run, and the exchange that fits a link."""

import bisect
from collections.abc import Collection
import dataclasses
import math
from typing import NamedTuple

from diloco_jax.config.schema import RunConfig
from diloco_jax.planner import links as links_lib
from diloco_jax.planner.estimate import Plan
from diloco_jax.protocol import settings
from diloco_jax.protocol.island import backlog

CODECS = ('sync.upload', 'sync.download')
# A proposed period is at most DiLoCo's own, and leaves the run this many periods.
PERIOD_MAX, PERIODS_MIN = 500, 20
_LARGER_CODECS = ('f32', 'bf16', 'int8')


class Totals(NamedTuple):
  """What a run takes if nothing fails, without compilation and evaluations.

  Attributes:
    seconds: The time from the start until the last merge has arrived.
    chip_hours: The same for all chips together.
    period_s: The time between two merges of a fragment.
    bytes_up: The bytes that all islands upload.
    bytes_down: The bytes that they download.
    is_link_bound: Whether the link makes the period longer than its steps.
    step_s: The time of a step, which late merges may lengthen.
  """

  seconds: float
  chip_hours: float
  period_s: float
  bytes_up: int
  bytes_down: int
  is_link_bound: bool
  step_s: float


def link_of(run: RunConfig, mbps: float | None) -> links_lib.Links | None:
  """Returns the user's links, from the flag or else from the simulator's settings."""
  launch = run.launch
  own = [x for x in (launch.bandwidth_mbps, launch.uplink_mbps) if x]
  island = mbps or min(own, default=math.inf)
  found = links_lib.Links(1e6 * island, 1e6 * (launch.syncer_mbps or math.inf))
  return found if min(found) < math.inf else None


def totals(run: RunConfig, plan: Plan, link: links_lib.Links | None) -> Totals:
  """Returns the totals of a plan that has a step time."""
  assert plan.step_s is not None
  rate = math.inf
  if link is not None:
    rate = links_lib.payload_bytes_per_s(
      min(link.island, link.syncer / plan.islands)
    )
  step_s = plan.step_s
  steps_s = plan.period * step_s
  transfer_s = max(plan.upload, plan.download) / rate
  period_s = max(steps_s, transfer_s)
  if run.sync.mode != settings.FREE and not plan.overlap:
    period_s = steps_s + (plan.upload + plan.download) / rate
  periods = plan.steps / plan.period
  seconds = periods * period_s
  if (
    run.sync.mode == settings.FREE
  ):  # The islands do not wait, and merge less often.
    if not run.launch.step_floor_ms:
      step_s = backlog.steady_step_s(plan.step_s, plan.period, transfer_s)
    steps_s = plan.period * step_s
    seconds = periods * steps_s + transfer_s
    periods = periods * steps_s / period_s + 1  # With the final merges.
  first = 0 if plan.makes_start else plan.whole_download
  seconds += first / rate
  return Totals(
    seconds=seconds,
    chip_hours=seconds * plan.islands * plan.chips / 3600,
    period_s=period_s,
    bytes_up=round(periods * plan.islands * plan.upload),
    bytes_down=round(plan.islands * (first + periods * plan.download)),
    is_link_bound=transfer_s > plan.period * plan.step_s,
    step_s=step_s,
  )


def shortfall(plan: Plan, link: links_lib.Links) -> float:
  """Returns the factor by which the advised links exceed the user's."""
  advised = links_lib.advised(plan)
  return max(advised.island / link.island, advised.syncer / link.syncer)


def smaller_codecs(run: RunConfig, given: Collection[str]) -> dict[str, str]:
  """Returns the change to 4-bit messages, unless the user has chosen a codec."""
  used = zip(CODECS, (run.sync.upload, run.sync.download), strict=True)
  return {
    path: 'int4'
    for path, codec in used
    if codec in _LARGER_CODECS and path not in given
  }


def fitting_period(plan: Plan, link: links_lib.Links) -> int:
  """Returns the shortest period, from the plan's own, that the links carry, or the limit."""
  fragments = len(plan.fragments)

  def fits(period: int) -> bool:
    return shortfall(dataclasses.replace(plan, period=period), link) <= 1

  longest = max(plan.period, min(PERIOD_MAX, plan.steps // PERIODS_MIN))
  periods = range(plan.period, longest + 1, fragments)
  return periods[
    bisect.bisect_left(periods, True, hi=len(periods) - 1, key=fits)
  ]
