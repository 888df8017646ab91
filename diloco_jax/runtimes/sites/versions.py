"""Names the versions of a syncer and a participant that do not fit."""

import contextlib
import json

from diloco_jax.config import schema
from diloco_jax.config import serialization
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.protocol import settings
from diloco_jax.telemetry import logs
from diloco_jax.version import __version__

KEY = 'package_version'  # In the request for the configuration, and the answer.
UNNAMED = '0.2.0 (protocol revision 1) or older'
# Version 0.5.0 lacks these settings, so only a branch's configuration has them.
_OF_BRANCHES = {
  'branch_from': '',
  'checkpoint.branch_point': '',
  'data.skip_steps': 0,
}
# Earlier versions lack these, so they are sent only if they are set.
_NEWER = {
  'method': '',
  'method_overrides': '',
  'sync.setup_period': 0,
  'inner.muon_bf16': False,
  'sync.island_rule': '',
  'metrics.callback': '',
  'metrics.brief': False,
}


def own() -> str:
  return f'{__version__} (protocol revision {settings.REVISION})'


def mismatch(participant: str, syncer: str) -> str:
  return f'this machine has diloco_jax {participant}, and the syncer {syncer}'


def named(config_json: str) -> str:
  """Adds this version to a configuration."""
  flat = schema.flatten(json.loads(config_json))
  if _OF_BRANCHES.items() <= flat.items():
    flat = {k: x for k, x in flat.items() if k not in _OF_BRANCHES}
  flat = {k: x for k, x in flat.items() if (k, x) not in _NEWER.items()}
  return json.dumps(schema.unflatten(flat) | {KEY: own()})


def read_config(text: str) -> RunConfig:
  """Parses a syncer's configuration. Raises UserError."""
  theirs = ''
  with contextlib.suppress(
    ValueError, TypeError, AttributeError, RecursionError, UserError
  ):
    tree = json.loads(text)
    theirs = ascii(tree.pop(KEY, '')).strip("'")[:100]
    flat = _OF_BRANCHES | schema.flatten(tree)
    declared = schema.declarations(str(flat.get('task')))
    # A syncer of version 0.7.0 also leaves out an end token of 0.
    omitted = _NEWER | {'data.end_token': 0}
    unset = {k: x for k, x in omitted.items() if k in declared}
    text = json.dumps(schema.unflatten(unset | flat))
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
