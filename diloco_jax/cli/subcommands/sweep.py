"""`sweep`: train a grid of runs in virtual time, beside data parallelism."""

from collections.abc import Sequence

from absl import flags

from diloco_jax.cli import sweep_flags


def main(args: flags.FlagValues, words: Sequence[str]) -> int:
  sweep_flags.check('sweep', args)
  from diloco_jax.sweeps import sweep as sweep_lib

  rows = sweep_lib.sweep(
    args.config,
    args.workdir,
    grid=sweep_lib.parse_grid(args.config, args.grid or ()),
    arms=args.arms and sweep_lib.load_arms(args.arms),
    seeds=args.seeds,
    baseline=args.baseline,
    retrain=args.retrain,
    jobs=args.jobs,
  )
  return int(any(x['status'] not in ('ok', 'unfinished') for x in rows))
