"""Durable writes and locks for local files."""

from collections.abc import Iterator
import contextlib
import fcntl
import os
import pathlib
import secrets
from typing import IO

from diloco_jax.host.fs import room


def sync(path: pathlib.Path) -> None:
  """Returns when a file's contents or a directory's entries are on disk."""
  descriptor = os.open(path, os.O_RDONLY)
  try:
    os.fsync(descriptor)
  finally:
    os.close(descriptor)


@contextlib.contextmanager
def replacing(path: str | os.PathLike[str]) -> Iterator[IO[bytes]]:
  """Yields a file that replaces `path` once it is completely on disk."""
  path = pathlib.Path(path)
  path.parent.mkdir(parents=True, exist_ok=True)
  name = f'.{path.name.lstrip(".")}.{secrets.token_hex(4)}.partial'
  partial = path.with_name(name)
  try:
    with partial.open('xb') as file:
      yield file
      file.flush()
      os.fsync(file.fileno())
    os.replace(partial, path)
  except BaseException:
    partial.unlink(missing_ok=True)
    raise


def write_atomic(path: str | os.PathLike[str], text: str) -> None:
  """Replaces a file at once: a reader sees the old or the new text."""

  def write() -> None:
    with replacing(path) as file:
      file.write(text.encode())

  room.retried(path, write)


def lock(descriptor: int, *, shared: bool = False, wait: bool = True) -> bool:
  """Locks an open file until it is closed, or until this process ends.

  Returns:
    False if `wait` is false and another process holds a conflicting lock.

  Raises:
    OSError: The file system has no locks.
  """
  kind = fcntl.LOCK_SH if shared else fcntl.LOCK_EX
  try:
    fcntl.flock(descriptor, kind if wait else kind | fcntl.LOCK_NB)
  except BlockingIOError:
    return False
  return True


def lock_if_possible(
  descriptor: int, *, shared: bool = False, wait: bool = True
) -> bool:
  """Like `lock`, but returns True on a file system without locks."""
  with contextlib.suppress(OSError):
    return lock(descriptor, shared=shared, wait=wait)
  return True


def unlock(descriptor: int) -> None:
  """Releases a lock, also for forked children that share the descriptor."""
  fcntl.flock(descriptor, fcntl.LOCK_UN)
