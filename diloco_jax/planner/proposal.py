"""Turns a config, a link and a budget into the run that `plan` proposes."""

from collections.abc import Callable, Iterator, Mapping
import math
from typing import NamedTuple

from diloco_jax.config import presets
from diloco_jax.config.schema import RunConfig
from diloco_jax.planner import budget
from diloco_jax.planner import estimate
from diloco_jax.planner import fitting
from diloco_jax.planner import footprint
from diloco_jax.planner import keeping_up
from diloco_jax.planner import links as links_lib
from diloco_jax.planner import report
from diloco_jax.planner import waste
from diloco_jax.planner.report import count
from diloco_jax.telemetry import logs
from diloco_jax.training import topologies
from diloco_jax.training.tpu_compiler import Compiled

Settings = Mapping[str, object]  # By dotted path.
# Returns the run with further settings. Those that follow them change too.
Resolve = Callable[[Settings], RunConfig]


class Proposal(NamedTuple):
  """A run, the settings that were chosen for it, and its plan."""

  run: RunConfig
  changes: Settings
  plan: estimate.Plan
  compiled: Compiled | None


def for_link(
  resolve: Resolve, given: Settings, link: links_lib.Links | None
) -> Settings:
  """Returns the codecs, and then the period, with which a run fits a link."""
  run = resolve({})
  if link is None or run.preset == presets.DATA_PARALLEL:
    return {}
  changes: dict[str, object] = {}
  plan = estimate.traced_plan(run)
  if not plan.step_s or budget.shortfall(plan, link) <= 1:
    return changes
  if codecs := budget.smaller_codecs(run, given):
    changes |= codecs
    plan = estimate.traced_plan(resolve(changes))
  period = budget.fitting_period(plan, link)
  if period != plan.period and 'sync.period' not in given:
    changes['sync.period'] = period
  return changes


def _more_microbatches(
  run: RunConfig, plan: estimate.Plan, compiled: Compiled | None
) -> int | None:
  """Returns the microbatches that should make a step fit, if it does not fit yet."""
  limit = (1 - waste.MARGIN) * plan.chip_limit
  is_refused = bool(compiled and compiled.too_large)
  step = None if is_refused else compiled
  if not (is_refused or 0 < limit < report.estimated(plan, step)):
    return None
  room = limit - report.needed(plan, None)
  if room <= 0:
    return None
  during = step.temporary_bytes if step else plan.activations
  parts = run.inner.accumulate
  rows = run.island_batch // fitting.batch_shards(run.mesh, plan.chips)
  least = min(rows, max(parts + 1, math.ceil(parts * during / room)))
  found = next(n for n in range(least, rows + 1) if rows % n == 0)
  return found if found > parts else None


def fitted(resolve: Resolve, changes: Settings, *, may_split: bool) -> Proposal:
  """Plans a run, with more microbatches if it `may_split` and needs them."""
  while True:
    run = resolve(changes)
    plan, compiled = estimate.compiled_plan(run)
    parts = _more_microbatches(run, plan, compiled) if may_split else None
    if parts is None:
      return Proposal(run, changes, plan, compiled)
    changes = {**changes, 'inner.accumulate': parts}


def finishes(
  run: RunConfig, link: links_lib.Links | None, hours: float
) -> bool:
  """Returns whether a run is fast enough, and its smallest step should fit."""
  plan = estimate.traced_plan(run)
  rows = run.island_batch // fitting.batch_shards(run.mesh, plan.chips)
  during = plan.activations * run.inner.accumulate / rows
  gradients = 2 * plan.chip['parameters']
  if 0 < plan.chip_limit < report.needed(plan, None) + gradients + during:
    return False
  return budget.totals(run, plan, link).seconds <= 3600 * hours


def totals_lines(
  proposal: Proposal, link: links_lib.Links | None, price: float | None
) -> Iterator[str]:
  """Yields the totals of a proposal that has a step time."""
  run, _, plan, _ = proposal
  totals = budget.totals(run, plan, link)
  yield 'the whole run, without compilation, evaluations and faults'
  yield f'  time: {logs.duration_text(totals.seconds)}, {plan.speed_source}'
  if plan.step_s and totals.step_s > plan.step_s:
    yield (
      f'  that includes steps which late merges lengthen from {plan.step_s:.3g}'
      f' to {totals.step_s:.3g} s'
    )
  cost = f', which cost {totals.chip_hours * price:,.2f}' if price else ''
  chip = 'chip' if topologies.tpu(plan.topology) else 'GPU'
  yield f'  {chip} hours: {totals.chip_hours:,.1f}{cost}'
  yield (
    f'  traffic: {count(totals.bytes_up, "B")} from the islands to the syncer,'
    f' and {count(totals.bytes_down, "B")} back'
  )


def exchange_lines(
  proposal: Proposal, link: links_lib.Links | None
) -> Iterator[str]:
  """Yields what the exchange of a proposal with a step time needs."""
  run, _, plan, _ = proposal
  totals = budget.totals(run, plan, link)
  if link is not None:
    verdict = 'fit your link'
    if totals.is_link_bound:
      verdict = 'are TOO MUCH for your link; a larger size or batch sends less in a second'
    elif budget.shortfall(plan, link) > 1:
      verdict = 'fit your link, but leave little room for recovery'
    yield (
      f'  exchange: {run.sync.upload} uploads and {run.sync.download} broadcasts'
      f' every {plan.period} steps ({totals.period_s:,.1f} s) {verdict}'
    )
  cores = keeping_up.advised_cores(plan)
  yield (
    f'  the syncer needs {count(links_lib.advised(plan).syncer, "bit/s")} in each'
    f' direction, {report.with_unit(plan.shards * footprint.peaks(plan).syncer)} of'
    f' memory, and {f"{cores} free cores" if cores else "a longer period or shards"}'
  )
