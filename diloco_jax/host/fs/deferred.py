"""The parts of a run directory that stay in a bucket until they are read.

An archived file is absent. A log has its full length, but begins with a hole
that reads as NUL bytes, so that offsets are the same on every machine.

The absence of a file never deletes anything in the bucket. The run announces its
decisions with `delete` and `move`, and the mirror applies them at its next upload.
"""

from collections.abc import Callable, Iterator, Mapping
import contextlib
import functools
import json
import os
import pathlib
from typing import IO, NamedTuple

from diloco_jax.host.fs import disk
from diloco_jax.host.fs import folders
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
  # New paths that the bucket may not know yet. That of a deleted path is empty.
  moved: Mapping[str, str] = {}


# Higher layers set this to `bucket.archive.fetch`.
fetch: Callable[[Record, str, int], None] | None = None
_roots: set[pathlib.Path] = (
  set()
)  # That have had a record, which may vanish too.


def save(record: Record) -> None:
  path = RunDir(record.root).deferred
  if record.sizes or record.moved or RunDir(record.root).uploads.exists():
    fields = {k: x for k, x in record._asdict().items() if k != 'root'}
    disk.write_atomic(path, json.dumps(fields))
  else:
    path.unlink(missing_ok=True)


@contextlib.contextmanager
def locked(root: pathlib.Path) -> Iterator[None]:
  """Keeps other threads and processes from changing the record."""
  RunDir(root).runtime.mkdir(parents=True, exist_ok=True)
  with RunDir(root).deferred_lock.open('a') as lock:
    disk.lock_if_possible(lock.fileno())
    _load.cache_clear()  # Two quick changes may have the same time and inode.
    yield


@functools.lru_cache(maxsize=2)
def _load(root: pathlib.Path, version: tuple[int, ...]) -> Record:
  del version  # It is only a key of the cache.
  return Record(root, **json.loads(RunDir(root).deferred.read_bytes()))


def _find(path: pathlib.Path) -> tuple[Record, str] | None:
  path = path.absolute()
  for root in path.parents[:_DEPTH_MAX]:
    with contextlib.suppress(OSError, ValueError, TypeError):
      status = RunDir(root).deferred.stat()
      version = status.st_ino, status.st_mtime_ns, status.st_size
      return _load(root, version), str(path.relative_to(root))
  return None


def is_mirrored(path: pathlib.Path) -> bool:
  """Returns whether a path belongs to the local copy of a run in a bucket."""
  if located := _find(path):
    _roots.add(located[0].root)
  return not _roots.isdisjoint(path.absolute().parents)


def can_fetch(path: pathlib.Path) -> bool:
  """Returns whether `require` would fetch a path if it were missing."""
  located = _find(path)
  return located is not None and located[1] in located[0].sizes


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


@contextlib.contextmanager
def _deciding(
  path: pathlib.Path, target: pathlib.Path | None
) -> Iterator[None]:
  """Records what the block does with a path, if that path is mirrored."""
  if not (located := _find(path)):
    yield
    return
  with locked(located[0].root):
    yield  # A deletion comes first, because it makes room on a full disk.
    record, old = _find(path) or located
    new = str(target.absolute().relative_to(record.root)) if target else ''
    sizes = dict(record.sizes)
    if (size := sizes.pop(old, None)) and new:
      sizes[new] = size
    save(record._replace(sizes=sizes, moved={old: new, **record.moved}))


def move(path: pathlib.Path, target: pathlib.Path) -> None:
  """Renames an archived path, if it exists here or in the bucket."""
  with _deciding(path, target):
    if path.exists():
      target.parent.mkdir(exist_ok=True)
      path.rename(target)


def delete(path: pathlib.Path) -> None:
  """Deletes a file or a folder of a run, also in its bucket if it has one."""
  try:
    with _deciding(path, None):
      folders.remove(path)
  except OSError:  # The bucket then keeps more than it must.
    folders.remove(path)


def moves(root: pathlib.Path) -> Mapping[str, str]:
  """Returns the decisions that the bucket may not know, as in `Record.moved`."""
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
    is_missing = folders.is_missing(path)
  if is_missing:
    if fetch is None:
      raise UnavailableError(
        f'{relative} is in {record.url}; read the run by its URL'
      )
    fetch(record, relative, offset)
  return True
