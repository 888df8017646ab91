"""A run directory with its logs folded, for the summary, report and `compare`."""

import collections
from collections.abc import Callable, Container, Iterable, Iterator
import dataclasses
import functools
import json
import os
import pathlib
from typing import Any

from diloco_jax import errors
from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry import jsonl
from diloco_jax.telemetry import process_table
from diloco_jax.telemetry.analysis import live_reader
from diloco_jax.telemetry.analysis import reader
from diloco_jax.telemetry.analysis.history import History
from diloco_jax.telemetry.analysis.reader import Row
from diloco_jax.telemetry.event_log import tape
from diloco_jax.telemetry.event_log import tape_segments


@dataclasses.dataclass(frozen=True)
class Overview:
  """What a run has written. Its metrics rows are thinned to the points of a curve."""

  workdir: pathlib.Path
  config: Row  # The resolved configuration, nested.
  config_hash: str
  changes: tuple[Row, ...]  # The settings that resumes have changed.
  history: History
  island_indices: tuple[int, ...]  # Of the islands whose metrics are here.
  processes: list[Row]
  missing: tuple[str, ...]  # The files that are not there.
  problems: tuple[str, ...]  # The files that could not be read, and why.

  def setting(self, path: str) -> Any:
    """A setting by its dotted path; None where unknown."""
    value: Any = self.config
    for name in path.split('.'):
      if not isinstance(value, dict):
        return None
      value = value.get(name)
    return value

  @functools.cached_property
  def islands(self) -> dict[int, list[Row]]:
    known = self.history.islands
    return {
      k: known[k].curves.rows() if k in known else []
      for k in self.island_indices
    }

  @property
  def rows(self) -> list[Row]:
    """All islands' metrics rows."""
    return [row for key in sorted(self.islands) for row in self.islands[key]]

  @functools.cached_property
  def shard_rows(self) -> list[list[Row]]:
    """The metrics rows of each shard of the syncer."""
    return [x.rows() for x in self.history.syncers]

  @property
  def syncer(self) -> list[Row]:
    return self.shard_rows[0]

  @property
  def shards(self) -> int:
    return len(self.history.syncers)

  @functools.cached_property
  def evaluator(self) -> list[Row]:
    evaluations = self.history.evaluations
    return evaluations.current(evaluations.curves.rows())

  @functools.cached_property
  def sites(self) -> list[Row]:
    """The sites' evaluations on their own data."""
    evaluations = self.history.evaluations
    return [
      row | {'site': site}
      for site, curves in evaluations.by_site.items()
      for row in evaluations.current(curves.rows())
    ]


class FarBehindError(Exception):
  """Much of the logs would have to be read."""


def load(
  workdir: str | os.PathLike[str],
  strict: bool = True,
  *,
  saves: bool = True,
  may_rebuild: bool = True,
) -> Overview:
  """Reads the cached history of a run, and the lines that have followed it.

  Files may be missing, as in an interrupted run.

  Args:
    workdir: The run directory.
    strict: Whether a malformed line is an error. Otherwise it is skipped.
    saves: Whether the cache may be updated.
    may_rebuild: Whether there is time to read long logs.

  Raises:
    UserError: It is not a run directory.
    MalformedLineError: With the file and the line.
    FarBehindError: The cache is unusable, and `may_rebuild` is false.
  """
  files = _Files(pathlib.Path(workdir), strict)
  view = live_reader.RunView(workdir, shards=files.shards)
  if may_rebuild:
    view.catch_up(saves=saves)
  else:
    view.keep_up()
  if view.is_partial:
    raise FarBehindError(workdir)
  if view.damaged:
    files = _Files(files.workdir, strict, view.damaged)
  return Overview(
    workdir=files.workdir,
    config=files.config,
    config_hash=str(files.document.get('config_hash') or ''),
    changes=tuple(files.document.get('changes') or ()),
    history=view.history,
    island_indices=tuple(files.islands),
    processes=files.processes,
    missing=tuple(files.missing),
    problems=tuple(files.problems),
  )


class _Files:
  """Reads the small files of a run, and notes which are missing or malformed.

  A log is read only if it is among `damaged`, to locate its malformed line.
  """

  def __init__(
    self, workdir: pathlib.Path, strict: bool, damaged: Container[str] = ()
  ) -> None:
    self.workdir, self._strict, self._damaged = workdir, strict, damaged
    self.missing: list[str] = []
    self.problems: list[str] = []
    paths = RunDir(workdir)
    self.document = next(iter(self._read(paths.config, _read_config)), {})
    self.config: Row = self.document.get('config') or {}
    self.shards: int = (self.config.get('sync') or {}).get('shards') or 1
    self.islands = paths.island_metrics()
    for shard in (paths, *map(paths.shard, range(1, self.shards))):
      self._read(shard.syncer_tape, self._check_event_log)
      self._read(shard.syncer_metrics, self._check_metrics)
    sites = [paths.site_metrics] if paths.site_metrics.exists() else []
    for path in (*self.islands.values(), *sites, paths.evaluator_metrics):
      self._read(path, self._check_metrics)
    self.processes = self._read(paths.processes, process_table.read_processes)
    if self.islands:
      return
    self.missing.append(str(RunDir().metrics_of('island_K')))
    if {str(RunDir().config), str(RunDir().syncer_tape)} <= set(self.missing):
      expected = 'the folder of a run (config.json, tape/, metrics/)'
      fix = 'give the folder that a run was started with'
      problem = errors.Problem('--workdir', str(workdir), expected, fix)
      raise errors.UserError([problem])

  def _read(
    self, path: pathlib.Path, read: Callable[[pathlib.Path], Iterable[Row]]
  ) -> list[Row]:
    """Returns the rows of a file, up to the first that is malformed."""
    rows: list[Row] = []
    try:
      rows.extend(read(path))
    except FileNotFoundError:
      self.missing.append(str(path.relative_to(self.workdir)))
    except (jsonl.MalformedLineError, OSError) as e:
      if self._strict:
        raise
      self.problems.append(str(e))
    return rows

  def _check(self, path: pathlib.Path, lines: Iterable[Row]) -> Iterable[Row]:
    if str(path.relative_to(self.workdir)) in self._damaged:
      collections.deque(lines, maxlen=0)
    return ()

  def _check_metrics(self, path: pathlib.Path) -> Iterable[Row]:
    path.stat()
    return self._check(path, reader.iterate_rows(path))

  def _check_event_log(self, path: pathlib.Path) -> Iterable[Row]:
    path.stat()
    with tape_segments.open_current(path) as current:
      tape_segments.check_complete(current)
    return self._check(path, tape.iterate_tape(path, events=False))


def _read_config(path: pathlib.Path) -> Iterator[Row]:
  try:
    document = json.loads(path.read_text(encoding='utf-8'))
  except ValueError as e:
    raise jsonl.MalformedLineError(path, 1, f'not JSON: {e}') from e
  if not isinstance(document, dict):
    raise jsonl.MalformedLineError(path, 1, 'not a JSON object')
  yield document
