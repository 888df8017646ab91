"""The tapes of a syncer in several shards, as one.

The coordinator's tape tells who was in the run and how it began and ended; of
the others only what is about their fragments counts. Each writes of fragment i
and means i N + s.
"""

import json
import pathlib
from typing import Any

from diloco_jax.run_dir import RunDir

Row = dict[str, Any]

OF_FRAGMENTS = ('merge', 'round_closed', 'refused')


def in_whole(line: Row, shard: int, count: int) -> Row:
  """A line of one shard's tape; its fragment as the whole run numbers it."""
  if 'fragment' not in line:
    return line
  return {**line, 'fragment': line['fragment'] * count + shard}


def write_digest(workdir: pathlib.Path, digest: str) -> None:
  """Of the parameters that all shards have given."""
  text = json.dumps({'params_digest': digest})
  RunDir(workdir).gathered.write_text(text, encoding='utf-8')


def read_digest(workdir: pathlib.Path) -> str:
  """'' where the parameters were not put together."""
  try:
    text = RunDir(workdir).gathered.read_text(encoding='utf-8')
    return str(json.loads(text)['params_digest'])
  except (OSError, ValueError, KeyError, TypeError):
    return ''
