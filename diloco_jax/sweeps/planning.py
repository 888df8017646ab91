"""`plan` for all runs of a sweep."""

from collections.abc import Iterator, Sequence
import json
from typing import NamedTuple

from diloco_jax import config as config_lib
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.planner import estimate
from diloco_jax.planner import report
from diloco_jax.sweeps import design
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.analysis import comparison


class Arm(NamedTuple):
  """The figures of one run of an arm, in bytes and in seconds of wall time."""

  arm: str
  runs: int
  fits: bool
  compiled: bool
  chip_bytes: int
  chip_limit: int
  host_bytes: int
  tokens: int | None
  seconds: float | None
  checkpoint_bytes: int
  first_checkpoint_s: float | None
  kept_bytes: int  # The last and the best model, the milestones and the logs.


def _arm(run: design.Run, runs: int) -> Arm:
  if not run.is_timed:
    got, fix = f'the arm {run.arm}, which is one program', 'plan it by itself'
    raise UserError([Problem('the plan of a sweep', got, '', fix)])
  try:
    resolved = design.on_all_devices(run, config_lib.resolve(run.config))
    plan, compiled = estimate.compiled_plan(resolved)
  except UserError as e:
    where = f' in the arm {run.arm}'
    named = [x._replace(where=x.where + where) for x in e.problems]
    raise UserError(named) from e
  assert plan.virtual is not None
  milestone = plan.syncer['parameters'] + plan.syncer['outer optimizer']
  return Arm(
    arm=run.arm,
    runs=runs,
    fits=report.fits(plan, compiled),
    compiled=compiled is not None,
    chip_bytes=report.estimated(plan, compiled),
    chip_limit=plan.chip_limit,
    host_bytes=sum(plan.virtual.host.values()),
    tokens=plan.work.tokens if plan.work else None,
    seconds=plan.work.seconds if plan.work else None,
    checkpoint_bytes=plan.virtual.checkpoint_bytes,
    first_checkpoint_s=plan.first_checkpoint_s,
    kept_bytes=8 * plan.parameters + plan.milestones * milestone + plan.logs,
  )


def arms(runs: Sequence[design.Run]) -> list[Arm]:
  """Plans the first seed of each arm, and baselines with as many tokens."""
  seeds = len({x.seed for x in runs})
  first = [x for x in runs if x.seed == runs[0].seed]
  by_folder = {x.folder: x for x in first}
  planned = {name: _arm(x, seeds) for name, x in by_folder.items()}
  needed = dict.fromkeys(x.folder for x in first if not x.is_added)
  for run in (x for x in first if x.baseline):
    other = by_folder[run.baseline]
    own, usual = planned[run.folder].tokens, planned[other.folder].tokens
    if own and usual and abs(own / usual - 1) > design.TOKENS_TOLERANCE:
      steps = max(1, round(other.config.steps * own / usual))
      other = design.with_steps(other, steps)
    if other.folder not in planned:
      planned[other.folder] = _arm(other, seeds)
    needed[other.folder] = None
  return [planned[x] for x in needed]


def _total_s(found: Sequence[Arm]) -> float | None:
  times = [x.runs * x.seconds for x in found if x.seconds is not None]
  return sum(times) if len(times) == len(found) else None


def _disk_bytes(found: Sequence[Arm]) -> int:
  """Only the current run has checkpoints, of which three may exist at once."""
  kept = sum(x.runs * x.kept_bytes for x in found)
  return kept + 3 * max(x.checkpoint_bytes for x in found)


def as_json(found: Sequence[Arm]) -> str:
  return json.dumps({
    'fits': all(x.fits for x in found),
    'seconds': _total_s(found),
    'disk_bytes': _disk_bytes(found),
    'arms': [x._asdict() for x in found],
  })  # fmt: skip


def _row(arm: Arm) -> dict[str, object]:
  verdict = 'fits' if arm.compiled else 'may fit'
  if 0 < arm.chip_limit < arm.chip_bytes:
    verdict = 'probably does not fit'
  return {
    'arm': arm.arm,
    'runs': arm.runs,
    'fullest chip': report.with_unit(arm.chip_bytes),
    'host': report.with_unit(arm.host_bytes),
    'memory': verdict if arm.fits else 'DOES NOT FIT',
    'tokens': arm.tokens and report.count(arm.tokens),
    'time of a run': logs.duration_text(arm.seconds),
    'checkpoint': report.count(arm.checkpoint_bytes, 'B'),
    'first due after': logs.duration_text(arm.first_checkpoint_s),
  }


def lines(found: Sequence[Arm], topology: str) -> Iterator[str]:
  rows = [_row(x) for x in found]
  yield comparison.as_text(list(rows[0]), [tuple(x.values()) for x in rows])
  yield ''
  if limit := found[0].chip_limit:
    where = topology or 'this machine'
    yield f'each chip of {where} has {report.with_unit(limit)}'
  if not all(x.compiled for x in found):
    yield f'not compiled: {report.missing_compiler(topology)}'
  if (total_s := _total_s(found)) is None:
    yield 'a time needs a known chip, and no data.epochs or branch_from'
  else:
    yield (
      f'the steps of all runs take {logs.duration_text(total_s)} at'
      f" {estimate.UTILISATION:.0%} of the chips' peak"
    )
  yield f'the sweep needs about {report.count(_disk_bytes(found), "B")} of disk'
