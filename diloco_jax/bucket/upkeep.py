"""Keeps a staging folder usable: it frees space, and restores what has vanished.

The cleaner of a scratch disk removes the oldest files, and those include the
configuration and the token, which a restarted process needs.
"""

from collections.abc import Iterable, Mapping
import contextlib
import pathlib
import re
import shutil
import time

from diloco_jax.bucket import archive
from diloco_jax.bucket import blocks
from diloco_jax.bucket import capture
from diloco_jax.bucket.manifest import Entry
from diloco_jax.bucket.store import Store
from diloco_jax.host.fs import deferred
from diloco_jax.host.fs import folders
from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.checkpoint_files import CheckpointFiles

# Space is freed before the warning and the alert about a low disk are due.
_CHECKPOINTS = 4
_RESERVE_BYTES = 2 << 30
_SYNCER_LOG = re.compile(r'(shards/[0-9]+/)?tape/syncer\.jsonl')


def syncer_logs(paths: Iterable[str]) -> set[str]:
  """Returns the current event logs of the syncer's shards among these paths."""
  return set(filter(_SYNCER_LOG.fullmatch, paths))


def _is_uploaded(path: pathlib.Path, entry: Entry) -> bool:
  return path.stat().st_mtime_ns == entry.mtime_ns


def _has_vanished(path: pathlib.Path, entry: Entry) -> bool:
  if folders.is_missing(path):
    return True
  is_changed = entry.is_folder and not _is_uploaded(path, entry)
  return is_changed and capture.is_damaged(path, entry)


def _discard(path: pathlib.Path) -> None:
  """Removes a local copy at once, so that no reader finds half of it."""
  hidden = path.with_name(f'.{path.name}.discarded')
  folders.remove(hidden)
  folders.remove(path.rename(hidden))


class Upkeep:
  """Looks after one staging folder, between two uploads."""

  def __init__(self, folder: pathlib.Path, store: Store) -> None:
    self._folder = folder
    self._store = store
    self._checkpoints = CheckpointFiles(folder)
    self._private: dict[pathlib.Path, bytes] = {}  # Files that no manifest has.

  def free_space(self, entries: Mapping[str, Entry], unused_s: float) -> None:
    """Removes uploaded milestones and sealed logs if the disk is low.

    Args:
      entries: What the store holds.
      unused_s: What was written or fetched more recently may be in use.
    """
    needed = _CHECKPOINTS * self._checkpoints.size() + _RESERVE_BYTES
    if shutil.disk_usage(self._folder).free >= needed:
      return
    freed = 0
    for name, entry in entries.items():
      is_segment = RunDir.is_archived(name) and name.endswith('.jsonl.gz')
      if not (is_segment or RunDir.is_kept(name)):
        continue
      path = self._folder / name
      with contextlib.suppress(FileNotFoundError):
        is_unused = time.time() - path.stat().st_ctime >= unused_s
        if is_unused and _is_uploaded(path, entry) and deferred.can_fetch(path):
          _discard(path)
          freed += entry.size
    if freed:
      logs.tell(
        'bucket',
        f'the disk is low, so {logs.bytes_text(freed)} of milestones and sealed'
        f' logs are now only in {self._store.url}',
      )

  def restore(self, entries: Mapping[str, Entry]) -> None:
    """Downloads what has vanished and is not fetched on demand."""
    self._restore_private_files()
    # An old copy of the syncer's log would not cover the newer checkpoints.
    skipped = capture.older_checkpoints(entries) | syncer_logs(entries)
    for name in entries.keys() - skipped:
      path, entry = self._folder / name, entries[name]
      if RunDir.is_kept(name):
        # Without its count, a reader would not know that it is incomplete.
        is_changed = path.exists() and not _is_uploaded(path, entry)
        if is_changed and _has_vanished(path, entry):
          _discard(path)
      elif not RunDir.is_archived(name) and _has_vanished(path, entry):
        self._download(name, entry)

  def _restore_private_files(self) -> None:
    run_dir = RunDir(self._folder)
    for path in (run_dir.token, run_dir.private_key, run_dir.code):
      if path.exists():
        self._private[path] = path.read_bytes()
      elif path in self._private:
        path.touch(mode=0o600)
        path.write_bytes(self._private[path])

  def _download(self, name: str, entry: Entry) -> None:
    path = self._folder / name
    copy = path.with_name(f'.{path.name}.restored')
    download = archive.download_end if RunDir.is_log(name) else blocks.download
    download(self._store, entry, copy)
    with deferred.locked(self._folder):
      # The run may have written or deleted it meanwhile.
      if name not in deferred.moves(self._folder) and _has_vanished(
        path, entry
      ):
        folders.remove(path)
        copy.rename(path)
        logs.tell('bucket', f'{path} had vanished, and was downloaded again')
    folders.remove(copy)
