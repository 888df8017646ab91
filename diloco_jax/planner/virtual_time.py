"""Predicts the steps of a run in virtual time, and the wall time that they take."""

import statistics
from typing import NamedTuple

from diloco_jax.config import overrides
from diloco_jax.config.schema import RunConfig
from diloco_jax.protocol import settings
from diloco_jax.protocol.syncer.unequal import speeds
from diloco_jax.runs.method import methods
from diloco_jax.runs.method.layout import Layout


class Work(NamedTuple):
  """What a run trains if nothing fails."""

  island_steps: tuple[int, ...]
  tokens: int
  seconds: float | None  # Of wall time; None for an unknown chip.


def _rate(planned: Layout, own: RunConfig) -> float:
  """Returns an island's steps in a simulated second."""
  launch, sync = own.launch, own.sync
  step_s = (launch.step_floor_ms / 1000 or 1.0) / launch.speed
  if sync.mode != settings.EACH or sync.dylu_min:  # All wait about equally.
    return 1 / step_s
  wait_s = 2 * launch.latency_ms / 1000  # It waits for each of its merges.
  for codec, mbps in (
    (methods.upload(own), launch.uplink_mbps or launch.bandwidth_mbps),
    (methods.download(own), launch.bandwidth_mbps),
  ):
    if mbps:
      wait_s += 8e-6 * methods.wire_bytes(planned.partition, 0, codec) / mbps
  return 1 / (step_s + wait_s / sync.period)


def work(
  planned: Layout, groups: int, step_tokens: int, step_s: float | None
) -> Work | None:
  """Returns the work of a run, or None if its data or its parent sets its length.

  Args:
    planned: The run.
    groups: The device groups, of which the busiest decides the time.
    step_tokens: The tokens in a step with the run's own batch.
    step_s: The wall time of that step.
  """
  run, protocol = planned.run, planned.settings
  if run.branch_from or bool(getattr(run.data, 'epochs', 0)):
    return None
  islands = [overrides.of_island(run, k) for k in range(run.island_count)]
  rates = [_rate(planned, x) for x in islands]
  if protocol.stops_by_steps or protocol.shares_budget:
    steps = [run.steps * x / statistics.fmean(rates) for x in rates]
  elif protocol.mode == settings.FREE:
    # The fastest islands that do most of the work set the pace of the rounds.
    most = speeds.PACE_SHARE * sum(rates)
    pace = max(x for x in rates if sum(y for y in rates if y >= x) >= most)
    steps = [run.steps * x / pace for x in rates]
  else:
    steps = [run.steps] * len(islands)
  loads = [
    count * own.island_batch / run.island_batch
    for count, own in zip(steps, islands, strict=True)
  ]
  tokens, share = sum(loads) * step_tokens, 1.0
  if 0 < run.sync.token_budget < tokens:
    share = run.sync.token_budget / tokens
  busiest = max(sum(loads[k::groups]) for k in range(groups))
  if run.follows_trace:  # Its islands come and go.
    busiest = sum(loads) / groups
  return Work(
    tuple(round(share * x) for x in steps),
    round(share * tokens),
    share * busiest * step_s if step_s else None,
  )
