"""`report`: regenerate a run's summary.json and report.html."""

from collections.abc import Sequence

from absl import flags

from diloco_jax import launch


def main(args: flags.FlagValues, words: Sequence[str]) -> int:
  return launch.report(args.workdir)
