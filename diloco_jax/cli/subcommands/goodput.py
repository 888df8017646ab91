"""`goodput`: model each method's goodput on a large fleet of failing chips."""

from collections.abc import Sequence

from absl import flags

from diloco_jax.cli import parser
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import locations


def main(args: flags.FlagValues, words: Sequence[str]) -> int:
  from diloco_jax.config import fleet
  from diloco_jax.planner.fleet import command

  config = fleet.default_config() if args.config is None else args.config
  request = fleet.resolve(config, list(parser.settings(args).items()))
  locations.require_local(args.workdir, '--workdir')
  if args.workdir.exists() and not args.workdir.is_dir():
    raise UserError([Problem('--workdir', 'a file', 'a directory', '')])
  do = command.optimize if args.optimize else command.compare
  return do(request, args.workdir)
