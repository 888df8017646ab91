"""Stores the digests of a run's work in its directory.

Each call that trains adds a stage to `stages.json`, and each of its processes with
islands has a file of what they have read. A stage counts once the run has saved a step
beyond the one at which the stage began. Until then, the stage before it stands.
"""

from collections.abc import Iterator, Mapping, Sequence
import contextlib
from importlib import metadata
import json
import pathlib
import secrets
from typing import NamedTuple

import jax

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import deferred
from diloco_jax.host.fs import disk
from diloco_jax.protocol import messages as m
from diloco_jax.protocol import mixing
from diloco_jax.pytrees import PyTree
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.corpus.positions import Position
from diloco_jax.telemetry.jsonl import Row
from diloco_jax.version import __version__

_FORMAT = 2
_STAGES = 'stages.json'


class Stage(NamedTuple):
  """The work of one call. Without `parts`, it is unknown.

  Attributes:
    name: The prefix of its files.
    step: The global step at which it began, or -1 at the start of the run.
    parts: The digest of each part, or '' if it could not be traced.
    libraries: What else decides the program to which code is traced.
    settings: The configuration hash.
    steps: Its budget.
    data_version: That of the task.
    code_version: That of the config.
    is_extension: Whether the run was complete before it.
    has_new_data: Whether the batches of earlier stages no longer count.
    waived: What the user has accepted cannot be compared.
  """

  name: str
  step: int = -1
  parts: Mapping[str, str] | None = None
  libraries: str = ''
  settings: str = ''
  steps: int = 0
  data_version: str | None = None
  code_version: str = ''
  is_extension: bool = False
  has_new_data: bool = False
  waived: Sequence[str] = ()


class Record(NamedTuple):
  """The stages of a run, and whether it had trained before it had any."""

  stages: Sequence[Stage]
  began_earlier: bool = False

  def until(self, step: float) -> 'Record':
    """Returns the stages whose work is in the model of a global step."""
    return self._replace(stages=[x for x in self.stages if x.step < step])

  def resumed(self, step: int, steps: int) -> 'Record':
    """Returns the stages that a call with a budget of `steps` finds at a global step.

    A run reports no step beyond its budget. After a lowered budget, every stage in
    the model must therefore begin before that budget ends.
    """
    standing = self.until(step).stages
    stages = [x._replace(step=min(x.step, steps - 1)) for x in standing]
    return self._replace(stages=stages)

  @property
  def with_same_data(self) -> Sequence[Stage]:
    """The newest stage, and those whose data it continues."""
    changes = (k for k, x in enumerate(self.stages) if x.has_new_data)
    return self.stages[max(changes, default=0) :]


class Stream(NamedTuple):
  """Consecutive batches that an island has read.

  Attributes:
    island: The island's index.
    position: Where they begin.
    key: That of `describe_data`, or ''.
    first: The digest of each of the first batches.
    length: The number of batches in `digest`.
    digest: That of all these batches.
    round_size: The samples in a round of `samples.Clients`, or 0 for other data.
  """

  island: int
  position: Position
  key: str
  first: tuple[int, ...] = ()
  length: int = 0
  digest: int = 0
  round_size: int = 0


class Reading(NamedTuple):
  """What the islands of one process have trained on.

  Attributes:
    loss: An island's index and the digest of its loss, if the user has written it.
    streams: The batches.
    is_whole: Whether these are all that can be in the model.
  """

  loss: tuple[int, str] | None
  streams: Sequence[Stream]
  is_whole: bool


def libraries() -> str:
  others = map(metadata.version, ('flax', 'optax'))
  return ' '.join(
    [__version__, jax.__version__, *others, jax.default_backend()]
  )


@contextlib.contextmanager
def _reading(path: pathlib.Path) -> Iterator[None]:
  try:
    yield
  except (ValueError, TypeError, KeyError, RecursionError) as error:
    fix = f'delete {path.parent}, which leaves the run unverified'
    got = 'a record that this version cannot read'
    raise UserError([Problem(str(path), got, '', fix)]) from error


def _load(path: pathlib.Path) -> Row:
  stored: Row = json.loads(path.read_text('utf-8'))
  if not isinstance(stored, dict) or stored.pop('format') != _FORMAT:
    raise ValueError('it has another format')
  return stored


def _save(workdir: pathlib.Path, name: str, **values: object) -> None:
  text = json.dumps({'format': _FORMAT, **values}, default=int)
  disk.write_atomic(RunDir(workdir).work / name, text)


def new_name() -> str:
  return secrets.token_hex(4)


def write(workdir: pathlib.Path, record: Record) -> None:
  """Replaces the record, and then deletes the files of other stages."""
  stages = [x._asdict() for x in record.stages]
  _save(workdir, _STAGES, stages=stages, began_earlier=record.began_earlier)
  kept = _STAGES, *(f'{x.name}_' for x in record.stages)
  for path in RunDir(workdir).work.glob('*.json'):
    if not path.name.startswith(kept):
      deferred.delete(path)


def _stage(stored: Row) -> Stage:
  stage = Stage(**stored)
  has_numbers = isinstance(stage.step, int) and isinstance(stage.steps, int)
  has_parts = isinstance(stage.parts, dict | None)
  if not (has_numbers and has_parts and isinstance(stage.waived, Sequence)):
    raise TypeError('a field has another type')
  return stage


def read(workdir: pathlib.Path) -> Record:
  """Returns a run's record. One that has trained without it has an unknown stage."""
  path = RunDir(workdir).work / _STAGES
  with contextlib.suppress(FileNotFoundError), _reading(path):
    stored = _load(path)
    stages = [_stage(x) for x in stored['stages']]
    return Record(stages, stored['began_earlier'])
  has_trained = RunDir(workdir).syncer_tape.exists()
  return Record([Stage('unknown')] * has_trained, has_trained)


def write_reading(
  workdir: pathlib.Path, stage: Stage, name: str, reading: Reading
) -> None:
  _save(workdir, f'{stage.name}_{name}.json', **reading._asdict())


def _stream(stored: PyTree) -> Stream:
  island, (samples, shuffle, mixtures, sources, phase), key, first, *rest = (
    stored
  )
  position = Position(
    m.SampleRange(*samples),
    shuffle,
    tuple(m.Mixture(until, tuple(x)) for until, x in mixtures),
    mixing.from_json(sources),
    phase,
  )
  return Stream(island, position, key, tuple(first), *rest)


def readings(workdir: pathlib.Path, stage: Stage) -> list[Reading]:
  found = []
  for path in sorted(RunDir(workdir).work.glob(f'{stage.name}_*.json')):
    with _reading(path):
      stored = _load(path)
      streams = [*map(_stream, stored['streams'])]
      found.append(Reading(stored['loss'], streams, stored['is_whole']))
  return found


def streams(workdir: pathlib.Path, record: Record) -> list[Stream]:
  """Returns those that count, beginning with the ones at the start of their shards."""
  every = (y for x in record.with_same_data for y in readings(workdir, x))
  found = [stream for x in every for stream in x.streams]
  return sorted(found, key=lambda x: (x.position.samples.begin, x.island))
