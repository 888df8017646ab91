"""Decides whether the local staging folder or the store holds the newer run."""

from collections.abc import Iterable
import contextlib
import json
import pathlib
import socket
import time
import uuid

from diloco_jax.bucket import blocks
from diloco_jax.bucket import capture
from diloco_jax.bucket import upkeep
from diloco_jax.bucket.manifest import Manifest
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import deferred
from diloco_jax.host.fs import disk
from diloco_jax.host.fs import locations
from diloco_jax.migrations import buckets as migrations
from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry import logs


def _top_level(paths: Iterable[str]) -> set[str]:
  return {x.partition('/')[0].removesuffix('.previous') for x in paths}


def _read_record(folder: pathlib.Path) -> dict[str, object]:
  with contextlib.suppress(OSError, ValueError, TypeError):
    return dict(json.loads(RunDir(folder).uploads.read_bytes()))
  return {}


def location(folder: pathlib.Path) -> str:
  """Returns the URL that a folder stages, or else its path, in any process."""
  return str(_read_record(folder).get('url', folder))


def rollbacks(folder: pathlib.Path) -> int:
  """Returns how often a run may have lost its last files; 0 for a local run."""
  count = _read_record(folder).get('rollbacks')
  return count if isinstance(count, int) else 0


def is_uploaded(folder: pathlib.Path) -> bool:
  """Returns whether the last process in a staging folder has uploaded everything."""
  return bool(_read_record(folder).get('is_uploaded'))


def durable_times(folder: pathlib.Path) -> tuple[float, float] | None:
  """Returns when the bucket's files were captured, and its checkpoint was saved.

  Neither is earlier than the start of the process. A local run has neither.
  """
  match _read_record(folder):
    case {'uploaded_s': float(uploaded), 'checkpoint_s': float(saved)}:
      return uploaded, saved
  return None


class Staging:
  """The locked local run directory of one part, and its record of uploads.

  Attributes:
    folder: The run directory.
    links: A folder beside it for the files that are being uploaded.
  """

  def __init__(self, url: str, part: str) -> None:
    """Raises UserError if another process on this machine uses the folder."""
    self.folder = locations.staging(url, part)
    self.links = self.folder.with_name('.uploading') / uuid.uuid4().hex
    self._url = url
    self._path = RunDir(self.folder).uploads
    self.folder.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    self._lock = self.folder.with_name('.lock').open('a')
    self._is_locked = False
    is_taken = False
    with contextlib.suppress(OSError):  # Then only the lease keeps others out.
      self._is_locked = disk.lock(self._lock.fileno(), wait=False)
      is_taken = not self._is_locked
    if is_taken:
      self._lock.close()
      got = 'a run that another process on this machine is writing'
      fix = 'stop that process, or name another folder'
      problem = Problem(f'{url}/{part}', got, 'one that nobody writes', fix)
      raise UserError([problem])
    self._record = _read_record(self.folder)

  def close(self) -> None:
    self._lock.close()

  def record(self, **fields: object) -> None:
    """Durably changes the record.

    Args:
      **fields: Any of `owner`, the last process that worked here;
        `base`, the version that the folder continues; `pending`, the version
        that it may have published since; `is_uploaded`; `rollbacks`; the run's
        `url`; and `uploaded_s` and `checkpoint_s`, as in `durable_times`.
    """
    self._record |= fields
    disk.write_atomic(self._path, json.dumps(self._record))

  def has_ended(self, head: Manifest) -> bool:
    """Returns whether a manifest's owner held the lock that is now free."""
    is_here = self._is_locked and head.host == socket.gethostname()
    return is_here and self.was_written_by(head)

  def was_written_by(self, head: Manifest) -> bool:
    """Returns whether a manifest's owner was the last to work in the folder."""
    return head.owner == self._record.get('owner')

  def is_ahead_of(self, head: Manifest) -> bool:
    """Returns whether the folder continues `head`, with work not uploaded."""
    known = self._record.get('base'), self._record.get('pending')
    if self._record.get('is_uploaded') or head.version not in known:
      return False
    # A folder that was partly deleted must not replace the complete copy.
    run_dir = RunDir()
    needed = run_dir.config, run_dir.tapes, run_dir.checkpoints, run_dir.model
    moved = deferred.moves(self.folder)
    deleted = tuple(f'{k}/' for k, x in moved.items() if not x)
    # A virtual run that has finished deletes all its checkpoints.
    kept = (x for x in head.entries if not f'{x}/'.startswith(deleted))
    stored = _top_level(kept) & set(map(str, needed))
    present = capture.scan(self.folder)
    has_logs = upkeep.syncer_logs(head.entries) <= present.keys()
    return has_logs and stored <= _top_level(present)

  def count_files(self, head: Manifest) -> None:
    if 'uploaded_s' not in self._record:
      migrations.count_files(self.folder, head)

  def make_way(self, head: Manifest) -> None:
    """Sets aside any work that the store lacks, before the store's is taken."""
    has_files = self.folder.exists() and capture.scan(self.folder)
    if has_files and not self._record.get('is_uploaded'):
      name = f'{self.folder.name}.set-aside-{time.time_ns()}'
      aside = self.folder.rename(self.folder.with_name(name))
      logs.tell(
        logs.WARNING,
        f'the local files do not continue what {self._url} holds now, so the '
        f'run starts from the bucket; they were moved to {aside}',
      )
    elif not head.entries:  # The run was deleted; its token goes too.
      blocks.remove(self.folder)
    self._record = {}
    self.record(owner=head.owner, is_uploaded=True)
