"""Keeps the copy of one part of a run in a store up to date."""

from collections.abc import Mapping
import shutil
import time
import uuid

from diloco_jax.bucket import archive
from diloco_jax.bucket import blocks
from diloco_jax.bucket import capture
from diloco_jax.bucket import losses
from diloco_jax.bucket import ownership
from diloco_jax.bucket import reading
from diloco_jax.bucket.manifest import Entry
from diloco_jax.bucket.staging import Staging
from diloco_jax.bucket.store import Store
from diloco_jax.fs import deferred
from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry import logs


def _is_needed_whole(path: str) -> bool:
  return not (RunDir.is_archived(path) or RunDir.is_log(path))


class Mirror:
  """Owns a part and uploads its staging folder. It starts no threads.

  Attributes:
    url: The part's URL.
    owner: The ownership of the part.
    folder: The local run directory.
    uploaded_at: When the files that the store holds were captured, by
      `time.monotonic`.
  """

  def __init__(self, store: Store, staging: Staging) -> None:
    """Takes over the part. Raises UserError if its owner is alive."""
    before = self._before = ownership.wait_until_free(store, staging.has_ended)
    self._last_step = ownership.last_step(store, before) if before else None
    self._is_ahead = before is not None and staging.is_ahead_of(before)
    # An owner on another machine may have worked without uploading anything.
    is_lost = before is not None and not (
      before.released or (self._is_ahead and staging.was_written_by(before))
    )
    self._staging = staging
    self.url = store.url
    self.folder = staging.folder
    self.owner = ownership.Owner(store, before, is_rollback=is_lost)
    self.owner.claim()
    self.uploaded_at = time.monotonic()
    self._entries = dict(self.owner.head.entries)
    self._inodes: dict[str, int] = {}  # Of the files that `_entries` came from.
    self._pending = uuid.uuid4().hex
    # The leading bytes of each entry that were not downloaded.
    self._deferred: dict[str, int] = {}

  def restore(self) -> None:
    """Gives the staging folder what training needs of the newest state."""
    head, staging = self.owner.head, self._staging
    shutil.rmtree(staging.links.parent, ignore_errors=True)
    if self._is_ahead:
      text = f'continuing from {self.folder}, which is newer than {self.url}'
      logs.tell('bucket', text)
    else:
      staging.make_way(head)
      sources = {k: (self.owner.store, x) for k, x in head.entries.items()}
      for path in reading.synchronize(self.folder, sources, _is_needed_whole):
        del self._entries[path]
    for path in filter(RunDir.is_log, self._entries):
      if not (self.folder / path).exists():
        archive.download_end(
          self.owner.store, self._entries[path], self.folder / path
        )
      self._inodes[path] = (self.folder / path).stat().st_ino
    moved = deferred.moves(self.folder) if self._is_ahead else {}
    self._rename(moved)
    self._deferred = archive.record(self.folder, self.url, self._entries, moved)
    if not self._is_ahead and self._before is not None and head.entries:
      losses.report(self.url, self.folder, self._before, self._last_step)
    staging.record(
      owner=head.owner,
      url=self.url.rpartition('/')[0],
      rollbacks=head.rollbacks,
      base=head.version,
      pending=self._pending,
      is_uploaded=False,
    )

  def renew(self) -> None:
    self.owner.renew(losses.global_step(self.folder))

  def upload(self, is_last: bool = False) -> None:
    """Publishes the present state of the folder.

    Args:
      is_last: Whether to give up the ownership with it.

    Raises:
      StoreError, OSError, DamagedError: The previous upload still counts.
      TakenOverError: Another process owns the part.
    """
    started_at, wall_s = time.monotonic(), time.time()
    try:
      entries, inodes = self._upload_blocks()
    finally:
      shutil.rmtree(self._staging.links, ignore_errors=True)
    is_changed = entries != self.owner.head.entries
    if is_changed or is_last:
      version = self._pending if is_changed else self.owner.head.version
      self.owner.publish(entries, version, wall_s, released=is_last)
      pending = uuid.uuid4().hex
      self._staging.record(base=version, pending=pending, is_uploaded=is_last)
      self._entries, self._pending = entries, pending
      self._inodes = {
        k: x for k, x in (self._inodes | inodes).items() if k in entries
      }
    self.uploaded_at = started_at

  def release(self) -> None:
    """Gives up the ownership without having written anything."""
    head = self.owner.head
    if self._before is None or self._before.released:
      self.owner.publish(head.entries, head.version, head.wall_s, released=True)

  def _upload_blocks(self) -> tuple[dict[str, Entry], dict[str, int]]:
    links = self._staging.links
    entries, changed = capture.capture(self.folder, links, self._entries)
    self._staging.check_exists()
    self._rename(deferred.moves(self.folder))
    uploader = blocks.Uploader(self.owner.store, self.owner.new_block_name)
    for path, item in changed.items():
      if item.is_folder:
        entries[path] = uploader.folder(links / path, item)
      else:
        is_same = self._inodes.get(path) == item.inode
        old = self._entries.get(path)
        entries[path] = uploader.file(
          links / path, item, old, is_same, RunDir.is_log(path)
        )
    uploader.flush()
    self._keep_deferred(entries)
    return entries, {path: item.inode for path, item in changed.items()}

  def _rename(self, moved: Mapping[str, str]) -> None:
    """Gives entries that were never downloaded their new paths."""
    for old, new in moved.items():
      if old in self._entries and new not in self._entries:
        self._entries[new] = self._entries.pop(old)
        self._deferred[new] = self._entries[new].size
        self._deferred.pop(old, None)

  def _keep_deferred(self, entries: dict[str, Entry]) -> None:
    """Adds what the folder lacks because it was never downloaded."""
    for path, size in list(self._deferred.items()):
      if (old := self._entries.get(path)) is None:
        continue
      new = entries.setdefault(path, old)
      if RunDir.is_log(path) and new.size < size <= old.size:
        # Somebody has cut or replaced the local log.
        aside = f'{path}.{old.mtime_ns}.earlier'
        entries[aside] = old
        self._deferred[aside] = old.size
