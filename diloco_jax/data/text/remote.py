"""A bounded local cache of byte ranges of objects in a bucket or at a syncer.

The processes of a machine share one folder. Each range is a file that appears
by an atomic rename, so a partial download is never read. File locks, which end
with their process, keep two processes from downloading the same range.
"""

from collections.abc import Callable, Iterator
import contextlib
import hashlib
import logging
import os
import pathlib
import threading
import time
from typing import NamedTuple

from diloco_jax.data.text import inputs
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import disk
from diloco_jax.host.fs import filesystems

RETRY_DELAYS_S = (0.2, 1.0, 3.0, 10.0)
_PAGE = 4096  # A file takes a multiple of this many bytes on disk.
_KEPT_SHARE = 0.8  # Eviction frees more than it must, so that it is rare.


class Piece(NamedTuple):
  """Bytes `start` to `stop` of one version of an object."""

  url: str
  version: str
  start: int
  stop: int


def download(piece: Piece) -> bytes:
  """Returns the bytes of a piece, and retries transient errors.

  Raises:
    UserError: If the object is missing, forbidden or too short.
    OSError: If the last retry fails too.
  """
  filesystem, path = inputs.filesystem(piece.url)
  size = piece.stop - piece.start
  delays = iter(RETRY_DELAYS_S)
  denials = 0  # In a row.
  while True:
    try:
      if denials:
        filesystems.forget_credentials(piece.url)
        filesystem, _ = inputs.filesystem(piece.url)
      data: bytes = filesystem.cat_file(path, start=piece.start, end=piece.stop)
      if len(data) == size:
        return data
      cause = f'{len(data)} of {size} bytes'
    except FileNotFoundError as e:
      raise _unreadable(piece, repr(e)) from e
    except Exception as e:  # Each client library has its own exceptions.
      cause = repr(e)
      denials = denials + 1 if filesystems.is_denied(e) else 0
    if not threading.main_thread().is_alive():
      raise OSError(cause)  # A prefetch must not delay the end of the process.
    delay = next(delays, None)
    if delay is None:
      break
    if not denials:
      logging.warning('Retrying the download of %s: %s', piece.url, cause)
    elif denials == 2:  # The first retry has read the credentials again.
      remedy = filesystems.renewal(piece.url)
      logging.warning(
        'Access to %s is denied: %s; %s', piece.url, cause, remedy
      )
    time.sleep(delay)
  if denials:
    raise _unreadable(piece, cause)
  with contextlib.suppress(OSError):
    if (found := filesystem.size(path)) < piece.stop:
      raise _unreadable(piece, f'only {found} bytes')
  raise OSError(f'The download of {piece.url} keeps failing: {cause}')


def _unreadable(piece: Piece, got: str) -> UserError:
  expected = f'a readable token shard of at least {piece.stop} bytes'
  fix = filesystems.advice(piece.url)
  return UserError([Problem(piece.url, got, expected, fix)])


def _on_disk(size: int) -> int:
  return -(-size // _PAGE) * _PAGE


@contextlib.contextmanager
def _locked(file: pathlib.Path) -> Iterator[int]:
  """Yields a file's descriptor, excluding other threads and processes."""
  descriptor = os.open(file, os.O_RDWR | os.O_CREAT, 0o666)
  try:
    disk.lock(descriptor)
    yield descriptor
  finally:
    os.close(descriptor)


class RangeCache:
  """Keeps at most `limit` bytes, and evicts the least recently used pieces."""

  def __init__(
    self,
    folder: pathlib.Path,
    limit: int,
    supply: Callable[[Piece], bytes] | None = None,
  ):
    """`supply` downloads the pieces of objects that are in no bucket."""
    self.supply = supply
    self.limit = limit
    self._folder = folder
    self._pieces = folder / 'pieces'
    self._locks = folder / 'locks'

  def find(self, piece: Piece, start: int, stop: int) -> bytes | None:
    """Returns bytes `start` to `stop` of the object if `piece` is cached."""
    try:
      with self._file(piece).open('rb', buffering=0) as file:
        if os.fstat(file.fileno()).st_size != piece.stop - piece.start:
          return None  # A power failure can leave a renamed file empty.
        with contextlib.suppress(PermissionError):  # It is another user's.
          os.utime(file.fileno())
        return os.pread(file.fileno(), stop - start, start - piece.start)
    except (FileNotFoundError, NotADirectoryError):
      return None

  def read(self, piece: Piece, start: int, stop: int) -> bytes:
    """Like `find`, but downloads the piece if it is not cached."""
    found = self.find(piece, start, stop)
    if found is not None:
      return found
    with contextlib.ExitStack() as held:
      with self._writing():
        self._pieces.mkdir(parents=True, exist_ok=True)
        self._locks.mkdir(exist_ok=True)
        held.enter_context(_locked(self._locks / self._file(piece).name[:2]))
      found = self.find(piece, start, stop)
      if found is not None:
        return found
      data = (self.supply or download)(piece)
      if _on_disk(len(data)) <= self.limit:
        with self._writing():
          self._keep(piece, data)
    return data[start - piece.start : stop - piece.start]

  def _file(self, piece: Piece) -> pathlib.Path:
    key = ' '.join(map(str, piece)).encode()
    return self._pieces / hashlib.sha256(key).hexdigest()[:32]

  @contextlib.contextmanager
  def _writing(self) -> Iterator[None]:
    try:
      yield
    except OSError as e:
      problem = Problem(
        str(self._folder),
        e.strerror or str(e),
        'a writable folder with space for remote token shards',
        'change data.cache_dir, or lower data.cache_gib',
      )
      raise UserError([problem]) from e

  def _keep(self, piece: Piece, data: bytes) -> None:
    size = _on_disk(len(data))
    with _locked(self._folder / 'usage') as usage:
      stored = os.pread(usage, 8, 0)
      used = int.from_bytes(stored)
      if not stored or used + size > self.limit:
        used = self._evict(int((self.limit - size) * _KEPT_SHARE))
      # The count comes first, so that a kill can only make it too high.
      os.pwrite(usage, (used + size).to_bytes(8), 0)
      partial = self._folder / 'partial'
      partial.write_bytes(data)
      partial.replace(self._file(piece))

  def _evict(self, target: int) -> int:
    """Deletes pieces until at most `target` bytes remain, and returns those."""
    files = [(x.stat(), x) for x in self._pieces.iterdir()]
    used = sum(_on_disk(stat.st_size) for stat, _ in files)
    for stat, file in sorted(files, key=lambda x: x[0].st_mtime_ns):
      if used <= target:
        break
      file.unlink()
      used -= _on_disk(stat.st_size)
    return used
