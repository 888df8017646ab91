"""Notes how far a run's logs have come, and later cuts them back to that point."""

import contextlib
import itertools
import os
import pathlib

from diloco_jax import run_dir as run_dir_lib
from diloco_jax.host.fs import deferred
from diloco_jax.host.fs import disk
from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry.event_log import tape_segments
from diloco_jax.telemetry.jsonl import Row

Positions = dict[str, Row]  # By the path below the run directory.


def _event_logs(run_dir: RunDir) -> list[pathlib.Path]:
  return sorted(run_dir.tapes.glob('*.jsonl'))


def _growing(run_dir: RunDir) -> list[pathlib.Path]:
  """Returns the files of metrics, which are only ever appended to."""
  scalars = run_dir.tensorboard_of('').glob('*/*')
  return [*run_dir.metrics_files().values(), *sorted(scalars)]


def note(workdir: pathlib.Path) -> Positions:
  """Returns the end of each log, once that is on disk. Raises OSError."""
  run_dir = RunDir(workdir)
  found = {}
  for path in _event_logs(run_dir):
    with tape_segments.open_current(path) as current:
      start = current.file.tell()
      found[path] = {
        'header': current.header._asdict(),
        'size': path.stat().st_size - start,
        'decisions': sum(1 for _ in current.lines(events=False)),
      }
  found |= {x: {'size': x.stat().st_size} for x in _growing(run_dir)}
  for path in {*found, *(x.parent for x in found)}:
    disk.sync(path)
  if run_dir.spike.exists():
    found[run_dir.spike] = {'text': run_dir.spike.read_text('utf-8')}
  return {x.relative_to(workdir).as_posix(): y for x, y in found.items()}


def _kept_lines(segment: tape_segments.Segment, position: Row) -> list[bytes]:
  """Returns the lines up to a position. Raises ValueError if any are missing."""
  lines = (raw for _, raw in segment.lines())
  if not segment.header.has_events:
    kept = list(itertools.islice(lines, position['decisions']))
    is_whole = len(kept) == position['decisions']
  else:
    kept, size = [], 0
    while size < position['size'] and (line := next(lines, b'')):
      kept.append(line)
      size += len(line)
    is_whole = size == position['size']
  if not is_whole:
    raise ValueError(f'{segment.path} has lost its end')
  return kept


def _cut_event_log(
  path: pathlib.Path, position: Row, *, only_check: bool
) -> None:
  header = tape_segments.Header(**position['header'])
  with tape_segments.open_current(path) as current:
    newest, start = current.header.number, current.file.tell()
    if newest < header.number:
      raise ValueError(f'{path} has lost its end')
    if (
      newest == header.number and current.header.has_events == header.has_events
    ):
      _cut_file(path, start + position['size'], only_check=only_check)
      return
    with (
      contextlib.nullcontext(current)
      if newest == header.number
      else tape_segments.open_sealed(path, header.number)
    ) as segment:
      header = header._replace(has_events=segment.header.has_events)
      kept = _kept_lines(segment, position)
  if only_check:
    return
  with disk.replacing(path) as file:
    is_first_format = header.number == 1 and header.has_events
    file.writelines(kept if is_first_format else [header.encode(), *kept])
  for number in range(header.number, newest):
    deferred.delete(run_dir_lib.sealed_segment(path, number))


def _cut_file(path: pathlib.Path, size: int, *, only_check: bool) -> None:
  if path.stat().st_size < size:
    raise ValueError(f'{path} has lost its end')
  if not only_check and path.stat().st_size > size:
    deferred.require(path)  # Its new end may still be in a bucket.
    os.truncate(path, size)


def _cut_noted(
  workdir: pathlib.Path, positions: Positions, *, only_check: bool
) -> None:
  for name, position in positions.items():
    path = workdir / name
    if 'header' in position:
      _cut_event_log(path, position, only_check=only_check)
    elif 'text' in position:
      if not only_check:
        disk.write_atomic(path, position['text'])
    elif RunDir.is_log(name):
      _cut_file(path, position['size'], only_check=only_check)
    else:  # A resume can do without TensorBoard's files.
      with contextlib.suppress(OSError, ValueError):
        _cut_file(path, position['size'], only_check=only_check)


def check(workdir: pathlib.Path, positions: Positions) -> None:
  """Raises ValueError unless the logs still reach these positions."""
  try:
    _cut_noted(workdir, positions, only_check=True)
  except OSError as error:
    raise ValueError(f'a log cannot be read: {error}') from error


def cut(workdir: pathlib.Path, positions: Positions) -> None:
  """Removes all that was logged after positions that `check` has accepted."""
  run_dir = RunDir(workdir)
  deferred.delete(run_dir.progress)
  _cut_noted(workdir, positions, only_check=False)
  logs = _event_logs(run_dir)
  for path in *logs, *_growing(run_dir), run_dir.spike:
    if path.relative_to(workdir).as_posix() not in positions:
      if path in logs:
        deferred.delete(run_dir_lib.sealed_folder(path))
      deferred.delete(path)
