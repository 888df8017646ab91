"""The parts of a run directory that stay in a bucket until they are read.

An archived file is absent. A log has its full length, but begins with a hole
that reads as NUL bytes, so that offsets are the same on every machine.
"""

from collections.abc import Callable, Mapping
import contextlib
import functools
import json
import os
import pathlib
from typing import IO, NamedTuple

from diloco_jax.fs import disk
from diloco_jax.run_dir import RunDir

LAST_LINES = 16  # So many lines at the end of a log are always present.
_DEPTH_MAX = 6  # Of a path below its run directory.


class UnavailableError(OSError):
  """A part of the run could not be fetched from its bucket."""


class Record(NamedTuple):
  """What was left out of a run directory. Some of it may have arrived since."""

  root: pathlib.Path
  url: str
  sizes: Mapping[str, int]  # The leading bytes that were left out, by path.


# `bucket.archive` sets this function, which takes a path and an offset.
fetch: Callable[[Record, str, int], None] | None = None


def save(record: Record) -> None:
  path = RunDir(record.root).deferred
  if record.sizes:
    disk.write_atomic(
      path, json.dumps({'url': record.url, 'sizes': record.sizes})
    )
  else:
    path.unlink(missing_ok=True)


@functools.lru_cache(maxsize=2)
def _load(root: pathlib.Path, version: tuple[int, int]) -> Record:
  del version  # It is only a key of the cache.
  return Record(root, **json.loads(RunDir(root).deferred.read_bytes()))


def _find(path: pathlib.Path) -> tuple[Record, str] | None:
  path = path.absolute()
  for root in path.parents[:_DEPTH_MAX]:
    with contextlib.suppress(OSError, ValueError, TypeError):
      status = RunDir(root).deferred.stat()
      return _load(root, (status.st_ino, status.st_mtime_ns)), str(
        path.relative_to(root)
      )
  return None


def is_hole(file: IO[bytes], offset: int) -> bool:
  """Returns whether the block of a log that starts at `offset` is missing."""
  return os.pread(file.fileno(), 1, offset) == b'\0'


def names(folder: pathlib.Path) -> set[str]:
  """Returns the names in a folder, including those that are in the bucket."""
  found = {x.name for x in folder.glob('*')}
  if located := _find(folder):
    record, relative = located
    paths = (x.rpartition('/') for x in record.sizes)
    found |= {name for parent, _, name in paths if parent == relative}
  return found


def require(path: pathlib.Path, offset: int = 0) -> bool:
  """Makes a path readable from `offset` on; returns whether that was deferred.

  Raises:
    UnavailableError: The bucket does not provide it.
  """
  if not (located := _find(path)):
    return False
  record, relative = located
  if offset >= record.sizes.get(relative, 0):
    return False
  if RunDir.is_log(relative):
    with path.open('rb') as file:
      is_missing = is_hole(file, 0)
  else:
    is_missing = not path.exists()
  if is_missing:
    if fetch is None:
      raise UnavailableError(
        f'{relative} is in {record.url}; read the run by its URL'
      )
    fetch(record, relative, offset)
  return True
