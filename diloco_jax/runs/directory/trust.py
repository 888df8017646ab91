"""Remembers, outside of any run directory, which code and runs the user trusts.

A run directory may have been downloaded, so nothing in it can vouch for itself.

* An *import path* is trusted once the user has trained with it or named it. The record
  has the folders in which it was found then, and only those are searched later.
* A directory is the user's *own* if it has a seal from the user's secret key. The seal
  covers a file's inode and change time, which a move keeps and no copy can have.
"""

from collections.abc import Sequence
import contextlib
import hashlib
import hmac
import json
import pathlib
import secrets

from diloco_jax.host.fs import disk
from diloco_jax.host.fs import user_folders
from diloco_jax.run_dir import RunDir


def _record(path: str, origin: Sequence[str]) -> pathlib.Path:
  name = hashlib.sha256(json.dumps([path, *origin]).encode()).hexdigest()
  return user_folders.state() / 'code' / f'{name}.json'


def remember(path: str, origin: Sequence[str], folders: Sequence[str]) -> None:
  """Trusts an import path in later processes, unless the home folder is read-only.

  Args:
    path: The import path.
    origin: The folders that its run has recorded. They tell projects apart.
    folders: Those in which it is looked for.
  """
  record = _record(path, origin)
  with contextlib.suppress(OSError):
    if folders_of(path, origin) != list(folders):
      disk.write_atomic(record, json.dumps(list(folders)))


def folders_of(path: str, origin: Sequence[str]) -> list[str] | None:
  """Returns what `remember` was given, or None if the path is not trusted."""
  try:
    return list(map(str, json.loads(_record(path, origin).read_bytes())))
  except (OSError, ValueError, TypeError):
    return None


def _seal(run_dir: RunDir) -> bytes:
  key = user_folders.state() / 'key'
  with contextlib.suppress(FileExistsError), key.open('xb') as file:
    file.write(secrets.token_bytes(32))
  if not (secret := key.read_bytes()):  # Its creation was interrupted.
    with disk.replacing(key) as file:
      file.write(secret := secrets.token_bytes(32))
  status = run_dir.sealed.stat()
  sealed = f'{status.st_ino} {status.st_ctime_ns}'
  return hmac.digest(secret, sealed.encode(), 'sha256')


def is_own(workdir: pathlib.Path) -> bool:
  """Returns whether this user has trained in this very directory."""
  run_dir = RunDir(workdir)
  try:
    return hmac.compare_digest(run_dir.seal.read_bytes(), _seal(run_dir))
  except OSError:
    return False


def seal(workdir: pathlib.Path) -> None:
  """Marks a directory as the user's own. Raises OSError if it cannot be written."""
  run_dir = RunDir(workdir)
  disk.write_atomic(run_dir.sealed, '')
  try:
    value = _seal(run_dir)
  except OSError:  # With a read-only home folder, the seal lasts for one start.
    value = secrets.token_bytes(32)
  with disk.replacing(run_dir.seal) as file:
    file.write(value)
