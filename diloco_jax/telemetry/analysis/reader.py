"""A whole run folder, read into memory."""

import collections
from collections.abc import Callable, Container, Iterable, Iterator
import dataclasses
import heapq
import json
import os
import pathlib
from typing import Any

from diloco_jax import errors
from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry import jsonl
from diloco_jax.telemetry import process_table
from diloco_jax.telemetry.event_log import shards
from diloco_jax.telemetry.event_log import tape as tape_lib
from diloco_jax.telemetry.event_log import tape_segments

Row = dict[str, Any]


@dataclasses.dataclass(frozen=True, slots=True)
class RunFolder:
  """What a run wrote. Files that are not there are empty, and listed."""

  workdir: pathlib.Path
  config: Row  # the resolved configuration, nested
  config_hash: str
  tape: list[Row]  # the syncer's, without `event` lines
  islands: dict[int, list[Row]]  # metrics rows by island, in order
  syncer: list[Row]
  evaluator: list[Row]
  processes: list[Row]
  missing: tuple[str, ...]  # files
  problems: tuple[str, ...]  # files that could not be read, and why
  # Of a syncer in several shards, each one's tape and metrics, as above; what
  # `tape` has of them is in the fragments of the run.
  shard_tapes: tuple[list[Row], ...] = ()
  shard_rows: tuple[list[Row], ...] = ()
  changes: tuple[Row, ...] = ()  # The settings that resumes have changed.
  sites: tuple[Row, ...] = ()  # The sites' evaluations on their own data.

  @property
  def tapes(self) -> tuple[list[Row], ...]:
    """What each syncer has written: one, or every shard."""
    return self.shard_tapes or (self.tape,)

  def decisions(self) -> Iterator[Row]:
    """Yields all shards' lines by time. Beyond the first, they have `shard`."""
    tapes = (
      [x | {'shard': k} for x in tape] if k else tape
      for k, tape in enumerate(self.tapes)
    )
    yield from heapq.merge(*tapes, key=lambda x: x['t_s'])

  def kind(self, *kinds: str) -> list[Row]:
    """The tape's lines of these kinds, in order."""
    return [line for line in self.tape if line['kind'] in kinds]

  def setting(self, path: str) -> Any:
    """A setting by its dotted path; None where unknown."""
    value: Any = self.config
    for name in path.split('.'):
      if not isinstance(value, dict):
        return None
      value = value.get(name)
    return value

  @property
  def rows(self) -> list[Row]:
    """All islands' metrics rows."""
    return [row for key in sorted(self.islands) for row in self.islands[key]]


class _Reader:
  """Reads one file after the other and notes what is missing or wrong."""

  def __init__(self, workdir: pathlib.Path, strict: bool) -> None:
    self.workdir = workdir
    self.strict = strict
    self.missing: list[str] = []
    self.problems: list[str] = []

  def read(
    self, path: pathlib.Path, reader: Callable[[pathlib.Path], Iterable[Row]]
  ) -> list[Row]:
    """The rows of a file, up to the first that is malformed."""
    rows: list[Row] = []
    try:
      for row in reader(path):
        rows.append(row)  # those before an error count
    except FileNotFoundError:
      self.missing.append(str(path.relative_to(self.workdir)))
    except (jsonl.MalformedLineError, OSError) as e:
      if self.strict:
        raise
      self.problems.append(str(e))
    return rows


class _Checker(_Reader):
  """Keeps no line of a log, and reads one only to locate known damage."""

  def __init__(
    self, workdir: pathlib.Path, strict: bool, damaged: Container[str]
  ) -> None:
    super().__init__(workdir, strict)
    self._damaged = damaged

  def read(
    self, path: pathlib.Path, reader: Callable[[pathlib.Path], Iterable[Row]]
  ) -> list[Row]:
    def check(path: pathlib.Path) -> Iterable[Row]:
      path.stat()
      if reader is _read_tape:
        with tape_segments.open_current(path) as current:
          tape_segments.check_complete(current)
      is_damaged = str(path.relative_to(self.workdir)) in self._damaged
      return collections.deque(reader(path) if is_damaged else (), maxlen=0)

    return super().read(path, check if path.suffix == '.jsonl' else reader)


def _read_config(path: pathlib.Path) -> list[Row]:
  try:
    document = json.loads(path.read_text(encoding='utf-8'))
  except ValueError as e:
    raise jsonl.MalformedLineError(path, 1, f'not JSON: {e}') from e
  if not isinstance(document, dict):
    raise jsonl.MalformedLineError(path, 1, 'not a JSON object')
  return [document]


def iterate_rows(path: pathlib.Path) -> Iterator[Row]:
  """Metrics rows; a torn last line is left out."""
  for number, row in jsonl.read_lines(path):
    t_s = row.get('t_s')
    if isinstance(t_s, bool) or not isinstance(t_s, (int, float)):
      raise jsonl.MalformedLineError(path, number, 't_s is not a number')
    yield row


def read_rows(path: pathlib.Path) -> list[Row]:
  """The rows of `iterate_rows`, all of them."""
  return list(iterate_rows(path))


def _read_tape(path: pathlib.Path) -> Iterable[Row]:
  return tape_lib.iterate_tape(path, events=False)


def load(workdir: str | os.PathLike, strict: bool = True) -> RunFolder:
  """Reads a run folder; files may be missing, as in an interrupted run.

  Args:
    workdir: DIR.
    strict: raise for a malformed file; otherwise it is left out and listed.

  Raises:
    UserError: it is not the folder of a run.
    MalformedLineError: with file and line.
  """
  return _load(_Reader(pathlib.Path(workdir), strict))


def without_logs(
  workdir: pathlib.Path, strict: bool, damaged: Container[str] = ()
) -> RunFolder:
  """Like `load`, with empty logs. `damaged` names those with a malformed line."""
  return _load(_Checker(workdir, strict, damaged))


def _load(reader: _Reader) -> RunFolder:
  workdir = reader.workdir
  paths = RunDir(workdir)
  document = (reader.read(paths.config, _read_config) or [{}])[0]
  tape = reader.read(paths.syncer_tape, _read_tape)
  config = document.get('config') or {}
  others = range(1, (config.get('sync') or {}).get('shards') or 1)
  tapes, rows = [tape], [reader.read(paths.syncer_metrics, iterate_rows)]
  for shard in others:
    below = paths.shard(shard)
    tapes.append(reader.read(below.syncer_tape, _read_tape))
    rows.append(reader.read(below.syncer_metrics, iterate_rows))
  islands = {
    index: reader.read(path, iterate_rows)
    for index, path in paths.island_metrics().items()
  }
  has_sites = paths.site_metrics.exists()
  run = RunFolder(
    sites=tuple(
      reader.read(paths.site_metrics, iterate_rows) if has_sites else ()
    ),
    workdir=workdir,
    config=config,
    changes=tuple(document.get('changes') or ()),
    config_hash=str(document.get('config_hash') or ''),
    tape=shards.combined(tapes, shards.read_digest(workdir))
    if others
    else tape,
    islands=islands,
    syncer=rows[0],
    evaluator=reader.read(paths.evaluator_metrics, iterate_rows),
    processes=reader.read(paths.processes, process_table.read_processes),
    missing=(
      *reader.missing,
      *(() if islands else (str(RunDir().metrics_of('island_K')),)),
    ),
    problems=tuple(reader.problems),
    shard_tapes=tuple(tapes) if others else (),
    shard_rows=tuple(rows) if others else (),
  )
  required = {str(RunDir().config), str(RunDir().syncer_tape)}
  if required.issubset(run.missing) and not islands:
    raise errors.UserError(
      [
        errors.Problem(
          '--workdir',
          str(workdir),
          'the folder of a run (config.json, tape/, metrics/)',
          'give the folder that a run was started with',
        )
      ]
    )
  return run
