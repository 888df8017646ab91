"""`syncer`: run only the syncer, for islands that are started separately."""

from collections.abc import Sequence
import dataclasses
import pathlib

from absl import flags

from diloco_jax import launch
from diloco_jax.cli import parser
from diloco_jax.cli import starting
from diloco_jax.config.schema import RunConfig


def main(args: flags.FlagValues, words: Sequence[str]) -> int:
  def serve(run: RunConfig, folder: pathlib.Path) -> int:
    # --advertise must not replace a flag that happens to equal the shipped port.
    named = {'launch.port'} & parser.settings(args).keys()
    run = dataclasses.replace(run, given=(*run.given, *named))
    return launch.serve(run, folder, advertise=args.advertise or '')

  return starting.start(args, serve)
