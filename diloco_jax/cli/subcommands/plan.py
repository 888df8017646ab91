"""`plan`: estimate the memory and bandwidth that a run would need."""

from collections.abc import Sequence
import contextlib

from absl import flags

from diloco_jax.cli import output
from diloco_jax.cli import parser
from diloco_jax.cli import sweep_flags
from diloco_jax.config import task_args
from diloco_jax.config.schema import ONE_PROGRAM
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError


def main(args: flags.FlagValues, words: Sequence[str]) -> int:
  if any(args[x].present for x in ('grid', 'arms', 'seeds', 'baseline')):
    return _plan_sweep(args)
  with output.diverted():
    own = args.config.mesh.topology if args.config else ''
    run = parser.planned_run(args)
    from diloco_jax.planner import retargeting

    if not run.is_one_program:
      run = retargeting.for_plan(run, own, parser.settings(args))
  diverted = output.diverted if args.json else contextlib.nullcontext
  if run.is_one_program:
    from diloco_jax.runtimes.one_program import planning

    with diverted():
      program = planning.make(run)
    print(program.as_json() if args.json else '\n'.join(program.lines()))  # noqa: T201
    return 0 if program.fits else 1
  with output.diverted():
    from diloco_jax.planner import report
  with diverted():
    found, compiled, leaner = report.advised_plan(run)
  if args.json:
    print(report.as_json(found, compiled, leaner))  # noqa: T201
  else:
    print('\n'.join(report.lines(found, compiled, leaner)))  # noqa: T201
  return 0 if report.fits(found, compiled) else 1


def _plan_sweep(args: flags.FlagValues) -> int:
  sweep_flags.check('plan', args)
  if args.async_mode is not None or args.config.launch.runtime == ONE_PROGRAM:
    got = ONE_PROGRAM if args.async_mode is None else '--async_mode'
    fix = 'plan each run by itself'
    raise UserError([Problem('the plan of a sweep', got, '', fix)])
  if args.topology is not None:
    args.config.mesh.topology = args.topology
  from diloco_jax.telemetry import logs  # It imports NumPy.

  with output.diverted(), logs.each_warning_once():
    from diloco_jax.sweeps import design
    from diloco_jax.sweeps import planning
    from diloco_jax.sweeps import sweep as sweep_lib

    grid, arms = design.with_method_names(
      sweep_lib.parse_grid(args.config, args.grid or ()),
      task_args.without_numpy(sweep_lib.load_arms(args.arms))
      if args.arms
      else {},
    )
    seeds = args.seeds or [args.config.seed]
    runs = design.runs(args.config, grid, arms, seeds, baseline=args.baseline)
    found = planning.arms(runs)
  lines = planning.lines(found, args.config.mesh.topology)
  print(planning.as_json(found) if args.json else '\n'.join(lines))  # noqa: T201
  return 0 if all(x.fits for x in found) else 1
