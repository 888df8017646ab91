"""`evaluator`: evaluate a syncer's global model on held-out data during a run."""

from collections.abc import Sequence

from absl import flags

from diloco_jax import launch
from diloco_jax.cli import parser


def main(args: flags.FlagValues, words: Sequence[str]) -> int:
  given = list(parser.settings(args).items())
  return launch.evaluate(
    args.syncer or '',
    args.token_file or '',
    invite=args.invite or '',
    workdir=args.workdir,
    given=given,
  )
