"""`slurm`: train on a Slurm cluster, with one job for each island."""

from collections.abc import Sequence
import dataclasses

from absl import flags

from diloco_jax.cli import parser


def main(args: flags.FlagValues, words: Sequence[str]) -> int:
  from diloco_jax.launch.slurm import command
  from diloco_jax.launch.slurm import requests

  if args.cancel and args.workdir is not None:
    return command.cancel(args.workdir.absolute(), dry_run=args.dry_run)
  run = parser.new_run(args, args.workdir)
  names = (x.name for x in dataclasses.fields(requests.Options))
  given = {x: getattr(args, x) for x in names if args[x].present}
  return command.submit(
    run,
    args.workdir.absolute(),
    requests.Options(**given),
    words,
    dry_run=args.dry_run,
    supervises=args.supervise,
  )
