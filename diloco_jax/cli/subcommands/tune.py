"""`tune`: tune several methods in virtual time, and compare the winners."""

from collections.abc import Sequence

from absl import flags

from diloco_jax.cli import sweep_flags


def main(args: flags.FlagValues, words: Sequence[str]) -> int:
  sweep_flags.check('tune', args)
  from diloco_jax.sweeps import sweep as sweep_lib
  from diloco_jax.sweeps import tune as tune_lib

  arms = {
    x: {'method': x} for x in filter(None, (args.methods or '').split(','))
  }
  rows = tune_lib.tune(
    args.config,
    args.workdir,
    arms={**arms, **(sweep_lib.load_arms(args.arms) if args.arms else {})}
    or {'config': {}},
    scenarios=args.scenarios
    and sweep_lib.load_arms(args.scenarios, 'scenarios'),
    each_scenario=args.each_scenario,
    trials=args.trials,
    seeds=args.seeds,
    metric=args.metric,
    maximize=args.maximize,
    target=args.target,
    jobs=args.jobs,
    retrain=args.retrain,
  )
  return int(any(x['status'] == 'failed' for x in rows))
