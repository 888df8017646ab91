"""`status`: serve the read-only status page of a live or finished run."""

from collections.abc import Sequence

from absl import flags

from diloco_jax import launch


def main(args: flags.FlagValues, words: Sequence[str]) -> int:
  return launch.show(args.workdir, args.address, args.port)
