"""Leaves a run's milestones and old logs in the store, and fetches them on demand.

`fs.deferred` describes the local files. A hole is filled from its end, and the
first byte of each block is written last. The file itself therefore tells which
blocks it lacks, also after a crash.
"""

from collections.abc import Iterator, Mapping
import contextlib
import functools
import os
import pathlib

from diloco_jax.bucket import blocks
from diloco_jax.bucket import manifest
from diloco_jax.bucket.manifest import Block
from diloco_jax.bucket.manifest import DamagedError
from diloco_jax.bucket.manifest import Entry
from diloco_jax.bucket.store import Store
from diloco_jax.bucket.store import StoreError
from diloco_jax.errors import UserError
from diloco_jax.host.fs import deferred
from diloco_jax.host.fs import disk
from diloco_jax.host.fs import folders
from diloco_jax.run_dir import RunDir


def _backwards(entry: Entry) -> Iterator[tuple[int, Block]]:
  offset = entry.size
  for block in reversed(entry.blocks):
    offset -= block.size
    yield offset, block


def download_end(store: Store, entry: Entry, target: pathlib.Path) -> None:
  """Writes the last blocks of a log, after a hole. Raises DamagedError."""
  lines = 0
  with disk.replacing(target) as file:
    for offset, block in _backwards(entry):
      (data,) = blocks.verified(store, [block])
      file.seek(offset)
      file.write(data)
      lines += data.count(b'\n')
      if lines > deferred.LAST_LINES:
        break
  os.utime(target, ns=(entry.mtime_ns, entry.mtime_ns))


def record(
  folder: pathlib.Path,
  url: str,
  entries: Mapping[str, Entry],
  moved: Mapping[str, str] | None = None,
) -> dict[str, int]:
  """Records and returns how many leading bytes of each entry may be left out.

  In a staging folder, any archived entry or checkpoint may vanish at any time.
  """
  sizes = {}
  moved = moved or {}
  is_staging = RunDir(folder).uploads.exists()
  for path, entry in entries.items():
    if RunDir.is_archived(path) or (is_staging and RunDir.is_checkpoint(path)):
      if name := moved.get(path, path):
        sizes[name] = entry.size
    elif RunDir.is_log(path):
      with (
        contextlib.suppress(FileNotFoundError),
        (folder / path).open('rb') as file,
      ):
        ends = (
          k + x.size for k, x in _backwards(entry) if deferred.is_hole(file, k)
        )
        if size := next(ends, 0):
          sizes[path] = size
  deferred.save(deferred.Record(folder, url, sizes, moved))
  return sizes


@functools.lru_cache(maxsize=1)
def _entries(url: str, version: int) -> Mapping[str, Entry]:
  """The blocks that a record leaves out never change, so one manifest will do."""
  del version  # It is only a key of the cache.
  head = manifest.newest(Store(url))
  return head.entries if head else {}


def _fill(
  store: Store, entry: Entry, target: pathlib.Path, wanted: range
) -> None:
  with target.open('r+b') as file:
    for offset, block in _backwards(entry):
      is_wanted = wanted.start - block.size < offset < wanted.stop
      if is_wanted and deferred.is_hole(file, offset):
        (data,) = blocks.verified(store, [block])
        file.seek(offset + 1)
        file.write(data[1 : wanted.stop - offset])
        file.flush()
        os.fsync(file.fileno())
        os.pwrite(file.fileno(), data[:1], offset)


def fetch(known: deferred.Record, path: str, offset: int) -> None:
  """Downloads a file that was left out, or a log from an offset on."""
  try:
    with RunDir(known.root).fetch_lock.open('a') as lock:
      disk.lock_if_possible(lock.fileno())
      entries = _entries(
        known.url, RunDir(known.root).deferred.stat().st_mtime_ns
      )
      earlier = {new: old for old, new in known.moved.items()}
      entry = entries.get(path) or entries[earlier[path]]
      target = known.root / path
      if RunDir.is_log(path):
        _fill(Store(known.url), entry, target, range(offset, known.sizes[path]))
      elif folders.is_missing(target):
        blocks.download(Store(known.url), entry, target)
  except (StoreError, DamagedError, UserError, KeyError, OSError) as e:
    _entries.cache_clear()
    raise deferred.UnavailableError(
      f'{path} cannot be fetched from {known.url}: {e}'
    ) from e
