"""The list of a run's invited participants. It holds no credentials."""

import json
import pathlib
from typing import NamedTuple

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry.jsonl import Row


class Participant(NamedTuple):
  """One invitation."""

  island: int  # -1 revokes all earlier invitations with this name.
  serial: (
    int  # When it was invited, in milliseconds. An island's newest counts.
  )
  name: str
  revoked: bool = False
  corpora: str = (
    ''  # The keys of the token folders that it may read, with hyphens.
  )


def read(workdir: pathlib.Path) -> list[Participant]:
  """Returns all participants by island, oldest first. Raises UserError."""
  path = RunDir(workdir).participants
  try:
    found = [Participant(**x) for x in json.loads(path.read_bytes())]
    if any(tuple(map(type, x)) != (int, int, str, bool, str) for x in found):
      raise TypeError('a value has the wrong type')
  except FileNotFoundError:
    return []
  except (OSError, ValueError, TypeError) as e:
    expected = 'the list that `diloco-jax invite` writes'
    raise UserError([Problem(str(path), str(e), expected, '')]) from e
  return sorted(found)


def names(workdir: pathlib.Path) -> dict[int, str]:
  """Returns the name of each invited island, for display."""
  try:
    return {x.island: x.name for x in read(workdir) if x.island >= 0}
  except UserError:
    return {}


def revoked(workdir: pathlib.Path) -> frozenset[int]:
  """Returns the islands whose newest invitation is revoked."""
  try:
    newest = {x.island: x.revoked for x in read(workdir) if x.island >= 0}
  except UserError:
    return frozenset()
  return frozenset(k for k, is_revoked in newest.items() if is_revoked)


def named(rows: list[Row], workdir: pathlib.Path) -> list[Row]:
  """Adds a `name` to each row whose `island` was invited."""
  known = names(workdir)
  return [
    x | {'name': known[x['island']]} if x.get('island') in known else x
    for x in rows
  ]


def label(island: object, name: str | None) -> str:
  return f'{island} ({name})' if name else str(island)
