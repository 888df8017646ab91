"""Keeps the copy of one part of a run in a store up to date.

An entry leaves the store only if the run has deleted or moved it through
`fs.deferred`. Whatever else vanishes from the staging folder stays there.
"""

from collections.abc import Mapping
import contextlib
import pathlib
import re
import shutil
import time
import uuid

from diloco_jax import run_dir
from diloco_jax.bucket import archive
from diloco_jax.bucket import blocks
from diloco_jax.bucket import capture
from diloco_jax.bucket import losses
from diloco_jax.bucket import ownership
from diloco_jax.bucket import reading
from diloco_jax.bucket import upkeep
from diloco_jax.bucket.manifest import DamagedError
from diloco_jax.bucket.manifest import Entry
from diloco_jax.bucket.staging import Staging
from diloco_jax.bucket.store import Store
from diloco_jax.bucket.store import StoreError
from diloco_jax.host.fs import deferred
from diloco_jax.host.fs import folders
from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.event_log import tape_segments

_GLOBAL_CHECKPOINT = re.compile(
  rf'checkpoints/({run_dir.SYNCER}|{run_dir.PROGRAM}|{run_dir.VIRTUAL})/[0-9]+'
)


def _decided(
  entries: Mapping[str, Entry], moved: Mapping[str, str]
) -> dict[str, Entry]:
  """Returns the entries after the run's deletions and moves."""
  deleted = tuple(f'{k}/' for k, x in moved.items() if not x)
  kept = {k: x for k, x in entries.items() if not f'{k}/'.startswith(deleted)}
  for old in moved.keys() & kept.keys():
    kept.setdefault(moved[old], kept.pop(old))
  return kept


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
    self._uncounted: set[str] = set()  # Uploaded folders that may lack files.
    self._upkeep = upkeep.Upkeep(self.folder, store)
    self._started_s = time.time()

  def restore(self) -> None:
    """Gives the staging folder what training needs of the newest state."""
    head, staging = self.owner.head, self._staging
    shutil.rmtree(staging.links.parent, ignore_errors=True)
    if self._is_ahead:
      text = f'continuing from {self.folder}, which is newer than {self.url}'
      logs.tell('bucket', text)
      staging.count_files(head)
    else:
      staging.make_way(head)
      RunDir(self.folder).deferred.unlink(missing_ok=True)
      sources = {k: (self.owner.store, x) for k, x in head.entries.items()}
      for path in reading.synchronize(self.folder, sources, _is_needed_whole):
        del self._entries[path]
    for path in filter(RunDir.is_log, self._entries):
      if not (self.folder / path).exists():
        archive.download_end(
          self.owner.store, self._entries[path], self.folder / path
        )
      self._inodes[path] = (self.folder / path).stat().st_ino
    self._upkeep.restore(_decided(self._entries, deferred.moves(self.folder)))
    self._record({})
    if not self._is_ahead and self._before is not None and head.entries:
      losses.report(self.url, self.folder, self._before, self._last_step)
    staging.record(
      owner=head.owner,
      url=self.url.rpartition('/')[0],
      rollbacks=head.rollbacks,
      base=head.version,
      pending=self._pending,
      is_uploaded=False,
      uploaded_s=time.time(),
      checkpoint_s=self._started_s,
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
    self._prepare_folder()
    with deferred.locked(self.folder):
      moved = deferred.moves(self.folder)
    try:
      entries, inodes, gap = self._upload_blocks(moved)
    finally:
      shutil.rmtree(self._staging.links, ignore_errors=True)
    self._publish(entries, wall_s, is_last and not gap)
    self._inodes = {
      k: x for k, x in (self._inodes | inodes).items() if k in entries
    }
    # This follows the upload, so that a failed download delays no checkpoint.
    with contextlib.suppress(OSError, StoreError, DamagedError):
      self._upkeep.restore(_decided(entries, deferred.moves(self.folder)))
    self._record(moved)
    if gap:
      raise FileNotFoundError(
        f'{gap} has vanished, so the bucket keeps its last checkpoint and gets'
        ' only milestones; if this lasts, resume with an empty staging folder'
      )
    saved = [
      x.mtime_ns / 1e9
      for k, x in entries.items()
      if _GLOBAL_CHECKPOINT.fullmatch(k)
    ]
    self._staging.record(
      uploaded_s=wall_s, checkpoint_s=max([self._started_s, *saved])
    )
    self.uploaded_at = started_at

  def release(self) -> None:
    """Gives up the ownership without having written anything."""
    head = self.owner.head
    if self._before is None or self._before.released:
      self.owner.publish(head.entries, head.version, head.wall_s, released=True)

  def _prepare_folder(self) -> None:
    """Frees space and writes vanished records again, neither of which needs the store."""
    with contextlib.suppress(OSError):  # The next upload tries again.
      self._upkeep.free_space(self._entries, self.owner.head.lease_s)
    if not RunDir(self.folder).uploads.exists():
      self._staging.record()
    if not RunDir(self.folder).deferred.exists():
      self._record({})

  def _record(self, applied: Mapping[str, str]) -> None:
    """Tells the run what the store holds, and forgets the applied decisions."""
    with deferred.locked(self.folder):
      rest = dict(deferred.moves(self.folder).items() - applied.items())
      archive.record(self.folder, self.url, self._entries, rest)

  def _publish(
    self, entries: dict[str, Entry], wall_s: float, is_last: bool
  ) -> None:
    is_changed = entries != self.owner.head.entries
    if is_changed or is_last:
      version = self._pending if is_changed else self.owner.head.version
      self.owner.publish(entries, version, wall_s, released=is_last)
      self._entries = entries
      pending = uuid.uuid4().hex
      self._staging.record(base=version, pending=pending, is_uploaded=is_last)
      self._pending = pending

  def _upload_blocks(
    self, moved: Mapping[str, str]
  ) -> tuple[dict[str, Entry], dict[str, int], str]:
    """Returns the new entries, their inodes, and the result of `_gap`."""
    links = self._staging.links
    entries = _decided(self._entries, moved)
    found = capture.capture(self.folder, links, entries)
    changed = found.changed
    if gap := self._gap(found, entries):
      changed = {k: x for k, x in changed.items() if RunDir.is_kept(k)}
    uploader = blocks.Uploader(self.owner.store, self.owner.new_block_name)
    for path, item in changed.items():
      if item.is_folder:
        entries[path] = uploader.folder(links / path, item)
        if not folders.is_complete(links / path):
          self._uncounted.add(path)
        continue
      is_same = self._inodes.get(path) == item.inode
      old = entries.get(path)
      if old and RunDir.is_log(path) and blocks.is_replaced(links / path, old):
        entries[f'{path}.{old.mtime_ns}.earlier'] = old
      entries[path] = uploader.file(
        links / path, item, old, is_same, RunDir.is_log(path)
      )
    uploader.flush()
    for path in (changed | found.unchanged).keys() & entries.keys():
      entries.pop(f'{path}.previous', None)  # See `folders.replace`.
    inodes = {path: item.inode for path, item in changed.items()}
    return entries | self._last_checkpoints(entries), inodes, gap

  def _gap(self, found: capture.Capture, entries: Mapping[str, Entry]) -> str:
    """Returns a lost file of the syncer's log that a resume would need, or ''."""
    for log in (
      upkeep.syncer_logs({*entries, *found.changed}) - found.unchanged.keys()
    ):
      if log not in found.changed:
        return log
      with tape_segments.open_current(self._staging.links / log) as current:
        for number in range(1, current.header.number):
          path = str(run_dir.sealed_segment(pathlib.Path(log), number))
          if path not in entries and path not in found.changed:
            return path
    return ''

  def _last_checkpoints(self, entries: Mapping[str, Entry]) -> dict[str, Entry]:
    """Returns the deleted checkpoints that no complete one has replaced."""
    marker = RunDir().resumable
    has_finished = (
      marker.as_posix() not in entries
    )  # If it ran in virtual time.
    replaced = {
      x.rpartition('/')[0]
      for x in filter(RunDir.is_checkpoint, entries)
      if x not in self._uncounted
    }
    return {
      k: x
      for k, x in self._entries.items()
      if RunDir.is_checkpoint(k)
      and not (has_finished and k.startswith(f'{marker.parent.as_posix()}/'))
      and k.rpartition('/')[0] not in replaced
      and k not in entries
    }
