"""`simulate`: test the protocol in virtual time under random faults."""

from collections.abc import Sequence

from absl import flags

from diloco_jax.host import cgroups


def main(args: flags.FlagValues, words: Sequence[str]) -> int:
  from diloco_jax.simulation import command

  if args.scenario is not None:
    return command.rerun(args.scenario)
  jobs = args.jobs or cgroups.cores()
  return command.simulate(args.seeds, args.mode, jobs)
