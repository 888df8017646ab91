"""`status`: serve the read-only status page of a live or finished run."""

from collections.abc import Sequence

from absl import flags

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import locations


def main(args: flags.FlagValues, words: Sequence[str]) -> int:
  from diloco_jax.status import serving

  fix = 'train and syncer serve the page themselves, and report reads a URL'
  locations.require_local(args.workdir, '--workdir', fix)
  if args.text:
    if args['port'].present or args['address'].present:
      raise UserError(
        [Problem('--text', '--port or --address too', 'one of them', '')]
      )
    return serving.print_folder(args.workdir)
  return serving.serve_folder(args.workdir, args.address, args.port)
