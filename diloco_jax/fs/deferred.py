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
  moved: Mapping[str, str] = {}  # New paths that the bucket may not know yet.


# `bucket.archive` sets this function, which takes a path and an offset.
fetch: Callable[[Record, str, int], None] | None = None


def save(record: Record) -> None:
  path = RunDir(record.root).deferred
  if record.sizes:
    fields = {k: x for k, x in record._asdict().items() if k != 'root'}
    disk.write_atomic(path, json.dumps(fields))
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
    below = (x for x in record.sizes if x.startswith(f'{relative}/'))
    found |= {x[len(relative) + 1 :].partition('/')[0] for x in below}
  return found


def move(path: pathlib.Path, target: pathlib.Path) -> None:
  """Renames an archived path, if it exists here or in the bucket."""
  if (located := _find(path)) and located[1] in located[0].sizes:
    record, old = located
    new = str(target.absolute().relative_to(record.root))
    sizes = {new if k == old else k: x for k, x in record.sizes.items()}
    save(record._replace(sizes=sizes, moved={**record.moved, old: new}))
  if path.exists():
    target.parent.mkdir(exist_ok=True)
    path.rename(target)


def moves(root: pathlib.Path) -> Mapping[str, str]:
  """Returns the new path of everything that `move` has renamed in the bucket."""
  located = _find(RunDir(root).config)
  return located[0].moved if located else {}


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
