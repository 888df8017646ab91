"""Names the versions of a syncer and a participant that do not fit."""

import contextlib
import json

from diloco_jax.config import serialization
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.protocol import messages
from diloco_jax.telemetry import logs
from diloco_jax.version import __version__

KEY = 'package_version'  # In the request for the configuration, and the answer.
UNNAMED = '0.2.0 or older'


def own() -> str:
  return f'{__version__} (protocol {messages.PROTOCOL_VERSION})'


def mismatch(participant: str, syncer: str) -> str:
  return f'this machine has diloco_jax {participant}, and the syncer {syncer}'


def named(config_json: str) -> str:
  """Adds this version to a configuration."""
  return json.dumps(json.loads(config_json) | {KEY: own()})


def read_config(text: str) -> RunConfig:
  """Parses a syncer's configuration. Raises UserError."""
  theirs = ''
  with contextlib.suppress(
    ValueError, TypeError, AttributeError, RecursionError, UserError
  ):
    tree = json.loads(text)
    theirs = ascii(tree.pop(KEY, '')).strip("'")[:100]
    text = json.dumps(tree)
  try:
    run = serialization.from_json(text)
  except UserError as e:
    if theirs == own():
      raise
    got, fix = mismatch(own(), theirs or UNNAMED), 'install the same on both'
    raise UserError([Problem('version', got, '', fix), e.problems[0]]) from e
  if theirs not in ('', own()):
    logs.tell(logs.WARNING, mismatch(own(), theirs))
  return run
