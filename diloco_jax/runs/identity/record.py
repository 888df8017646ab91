"""Stores the digests of a run's work in its directory.

The process that opens a run writes `record.json`. The first island adds the digest of
its loss, and each process with islands has a file of the streams that they have read.
"""

from collections.abc import Iterator, Mapping
import contextlib
from importlib import metadata
import json
import pathlib
from typing import NamedTuple

import jax

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import deferred
from diloco_jax.host.fs import disk
from diloco_jax.protocol import messages as m
from diloco_jax.protocol import mixing
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.corpus.positions import Position
from diloco_jax.telemetry.jsonl import Row
from diloco_jax.version import __version__

_FORMAT = 1
_RECORD, LOSS, STREAMS = 'record.json', 'loss.json', 'streams_{}.json'


class Record(NamedTuple):
  """What a run had when it was last opened for training.

  Attributes:
    parts: The digest of each part, or '' if it could not be traced.
    libraries: What else decides the program to which code is traced.
    data_version: That of the task.
    began_earlier: Whether the run had already trained without a record.
  """

  parts: Mapping[str, str]
  libraries: str
  data_version: str | None
  began_earlier: bool


class Stream(NamedTuple):
  """Consecutive batches that an island has read.

  Attributes:
    island: The island's index.
    position: Where they begin.
    key: That of `describe_data`, or ''.
    first: The digest of each of the first batches.
    length: The number of batches in `digest`.
    digest: That of all these batches.
  """

  island: int
  position: Position
  key: str
  first: tuple[int, ...] = ()
  length: int = 0
  digest: int = 0


def libraries() -> str:
  others = map(metadata.version, ('flax', 'optax'))
  return ' '.join(
    [__version__, jax.__version__, *others, jax.default_backend()]
  )


@contextlib.contextmanager
def _reading(path: pathlib.Path) -> Iterator[None]:
  try:
    yield
  except (ValueError, TypeError, KeyError) as error:
    fix = f'delete {path.parent} to keep the run without comparing it'
    got = 'a record that this version cannot read'
    raise UserError([Problem(str(path), got, '', fix)]) from error


def _load(path: pathlib.Path) -> Row:
  stored: Row = json.loads(path.read_text('utf-8'))
  if stored.pop('format') != _FORMAT:
    raise ValueError('it has another format')
  return stored


def save(workdir: pathlib.Path, name: str, **values: object) -> None:
  text = json.dumps({'format': _FORMAT, **values}, default=int)
  disk.write_atomic(RunDir(workdir).work / name, text)


def write(workdir: pathlib.Path, record: Record) -> None:
  save(workdir, _RECORD, **record._asdict())


def read(workdir: pathlib.Path) -> Record | None:
  path = RunDir(workdir).work / _RECORD
  with contextlib.suppress(FileNotFoundError), _reading(path):
    return Record(**_load(path))
  return None


def began_earlier(workdir: pathlib.Path) -> bool:
  """Returns whether a run has trained without a record, as before version 0.11."""
  record = read(workdir)
  return (
    record.began_earlier if record else RunDir(workdir).syncer_tape.exists()
  )


def loss(workdir: pathlib.Path) -> tuple[int, str] | None:
  """Returns the index of an island and the digest of its loss."""
  path = RunDir(workdir).work / LOSS
  with contextlib.suppress(FileNotFoundError), _reading(path):
    stored = _load(path)
    return stored['island'], stored['digest']
  return None


def streams(workdir: pathlib.Path) -> list[Stream]:
  """Returns the streams, beginning with those at the start of their shards."""
  found = []
  for path in sorted(RunDir(workdir).work.glob(STREAMS.format('*'))):
    with _reading(path):
      for island, where, key, first, *rest in _load(path)['streams']:
        samples, shuffle, mixtures, sources = where
        position = Position(
          m.SampleRange(*samples),
          shuffle,
          tuple(m.Mixture(until, tuple(x)) for until, x in mixtures),
          mixing.from_json(sources),
        )
        found.append(Stream(island, position, key, tuple(first), *rest))
  return sorted(found, key=lambda x: (x.position.samples.begin, x.island))


def forget(workdir: pathlib.Path, name: str) -> None:
  """Deletes the files with such a name."""
  for path in RunDir(workdir).work.glob(name):
    deferred.delete(path)
