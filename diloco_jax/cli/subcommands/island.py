"""`island`: join a syncer's run as one island and train until it ends."""

from collections.abc import Sequence
import math

from absl import flags

from diloco_jax import launch
from diloco_jax.cli import parser


def main(args: flags.FlagValues, words: Sequence[str]) -> int:
  return launch.join(
    args.syncer or '',
    args.token_file or '',
    invite=args.invite or '',
    index=args.index,
    workdir=args.workdir,
    given=list(parser.settings(args).items()),
    rank=args.rank,
    coordinator=args.coordinator or '',
    wait_s=args.wait_s or math.inf,
  )
