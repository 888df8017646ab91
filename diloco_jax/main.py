"""Entry point: `python -m diloco_jax VERB`. Kept short; it reads the flags."""

from collections.abc import Sequence
import pathlib
import sys

from absl import flags
from ml_collections import config_flags

from diloco_jax import errors
from diloco_jax.cli import commands
from diloco_jax.cli import parser

FLAGS = flags.FLAGS
_CONFIG = config_flags.DEFINE_config_file('config', lock_config=True)
_WORKDIR = flags.DEFINE_string('workdir', None, 'Folder of the run.')
_ASYNC_MODE = flags.DEFINE_bool(
  'async_mode', None, 'False: the synchronous preset diloco.'
)
_TOPOLOGY = flags.DEFINE_string('topology', None, 'Of the chips of an island.')
INTERRUPTED = 130  # as a shell reports Ctrl-C


def _configured(verb: str) -> int:
  config = _CONFIG.value
  overrides = tuple(FLAGS['config'].override_values) if config else ()
  if verb == parser.PLAN:
    planned = parser.planned_run(
      config, overrides, _ASYNC_MODE.value, _TOPOLOGY.value
    )
    from diloco_jax import launch

    return launch.plan(planned)
  run = parser.new_run(config, overrides, _ASYNC_MODE.value, _WORKDIR.value)
  # Imports jax, which takes seconds: after all that can be checked without.
  from diloco_jax import launch

  start = launch.train if verb == parser.TRAIN else launch.serve
  return start(run, pathlib.Path(_WORKDIR.value))


def main(argv: Sequence[str]) -> int:
  """Carries out a command line; returns the exit code."""
  try:
    _, verb, *words = parser.parse(argv, FLAGS)
    if verb in parser.PLAIN_VERBS:
      return commands.VERBS[verb](words)
    return _configured(verb)
  except errors.UserError as e:
    print(e, file=sys.stderr)  # noqa: T201
    return errors.UserError.EXIT_CODE
  except KeyboardInterrupt:
    return INTERRUPTED
