"""`plan`: estimate the memory and bandwidth that a run would need."""

from collections.abc import Sequence

from absl import flags

from diloco_jax import launch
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
    run = parser.planned_run(*parser.run_arguments('plan', args))
    from diloco_jax.planner import retargeting

    if not run.is_one_program:
      run = retargeting.for_plan(run, own, parser.settings(args))
  if not args.json:
    return launch.plan(run)
  if run.is_one_program:
    from diloco_jax.runtimes.one_program import planning

    with output.diverted():
      program = planning.make(run)
    print(program.as_json())  # noqa: T201
    return 0 if program.fits else 1
  with output.diverted():
    from diloco_jax.planner import report as report_lib

    found, compiled, leaner = report_lib.advised_plan(run)
  print(report_lib.as_json(found, compiled, leaner))  # noqa: T201
  return 0 if report_lib.fits(found, compiled) else 1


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
