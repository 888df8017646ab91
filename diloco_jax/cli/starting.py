"""Starts a subcommand that trains in a run directory, which it restores first."""

from collections.abc import Callable
import pathlib

from absl import flags

from diloco_jax.cli import parser
from diloco_jax.config.schema import RunConfig


def start(
  args: flags.FlagValues, start: Callable[[RunConfig, pathlib.Path], int]
) -> int:
  """A stored run is restored first, because its settings affect the config."""
  from diloco_jax.bucket import writing

  def command() -> int:
    with writing.staged(args.workdir) as folder:
      return start(parser.new_run(args, folder), folder)

  return monitored(args, command)


def monitored(args: flags.FlagValues, command: Callable[[], int]) -> int:
  from diloco_jax.status import serving as status_lib

  is_first = 'rank' not in args or not args.rank
  is_shown = is_first and args.config and args.workdir
  metrics = args.config.get('metrics') if is_shown else None
  return status_lib.monitored(metrics, args.workdir, command)
