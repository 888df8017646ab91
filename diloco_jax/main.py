"""The entry point of `diloco-jax` and `python -m diloco_jax`."""

from collections.abc import Sequence
import io
import logging
import os
import sys
from typing import NoReturn

from absl import flags

from diloco_jax import errors
from diloco_jax.cli import dispatch
from diloco_jax.cli import parser
from diloco_jax.host import dependencies
from diloco_jax.host import exiting

INTERRUPTED = 130  # as a shell reports Ctrl-C
# JAX would take a TPU, or most of a GPU, from the islands on the same machine.
_ON_CPU = (
  'syncer', 'invite', 'export', 'tokenize', 'replay', 'report', 'compare',
  'status', 'simulate', 'goodput',
)  # fmt: skip


def main(argv: Sequence[str] | None = None) -> int:
  """Runs a command line, by default `sys.argv`, and returns the exit code."""
  argv = sys.argv if argv is None else argv
  flags.FLAGS.mark_as_parsed()  # Libraries read absl's global flags.
  try:
    with dependencies.explained():
      return dispatch.run(parser.subcommand(argv), argv[2:])
  except errors.UserError as e:
    print(e, file=sys.stderr)  # noqa: T201
    return e.EXIT_CODE
  except KeyboardInterrupt:
    return INTERRUPTED


def run() -> NoReturn:
  """Runs `sys.argv` as the whole program, and ends the process."""
  if isinstance(sys.stdout, io.TextIOWrapper) and (
    sys.stdout.errors == 'strict' or sys.stdout.encoding != 'utf-8'
  ):
    # Samples and examples may hold characters that a terminal lacks.
    sys.stdout.reconfigure(errors='backslashreplace')
  if (
    sys.argv[1:2]
    and sys.argv[1] in _ON_CPU
    and not os.environ.get('JAX_PLATFORMS')
  ):
    os.environ['JAX_PLATFORMS'] = 'cpu'
  # The first library that logs would otherwise add `WARNING:name:` to every line.
  logging.basicConfig(format='%(message)s')
  exiting.run(
    dispatch.supervised(main) if sys.argv[1:2] == ['island'] else main
  )
