"""`train`: train a model on several islands."""

from collections.abc import Sequence
import pathlib

from absl import flags

from diloco_jax import launch
from diloco_jax.cli import parser
from diloco_jax.cli import starting
from diloco_jax.config.schema import ONE_PROGRAM
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError


def main(args: flags.FlagValues, words: Sequence[str]) -> int:
  if args.config and args.workdir and args.config.launch.runtime == ONE_PROGRAM:
    return starting.monitored(args, lambda: _train_program(args))
  if args.rank or args.coordinator:
    expected = f'none without launch.runtime={ONE_PROGRAM}'
    raise UserError([Problem('--rank, --coordinator', 'a value', expected, '')])
  return starting.start(args, launch.train)


def _train_program(args: flags.FlagValues) -> int:
  """The processes meet first, because only one may restore a stored run."""
  from diloco_jax.roles.multihost import Seat
  from diloco_jax.runtimes.one_program import command as train_program

  def resolve(folder: pathlib.Path | None) -> RunConfig:
    if folder is None:
      return parser.planned_run(args)
    return parser.new_run(args, folder)

  seat = Seat(
    args.rank, max(1, args.config.mesh.processes), args.coordinator or ''
  )
  given = ' '.join(
    f'--config.{k}={x}' for k, x in sorted(parser.settings(args).items())
  )
  return train_program.train(resolve, args.workdir, seat, flags=given)
