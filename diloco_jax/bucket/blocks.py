"""Turns files and folders into checksummed blocks in a store, and back."""

import bisect
from collections.abc import Callable, Iterator, Sequence
import hashlib
import itertools
import os
import pathlib
import shutil
import tarfile
from typing import IO, cast

from diloco_jax.bucket import manifest
from diloco_jax.bucket.capture import Item
from diloco_jax.bucket.manifest import BLOCKS
from diloco_jax.bucket.manifest import Block
from diloco_jax.bucket.manifest import DamagedError
from diloco_jax.bucket.manifest import Entry
from diloco_jax.bucket.store import Store
from diloco_jax.host.fs import deferred

_CONCURRENT = 4  # Blocks that are in memory and in transfer at once.
_MERGED_BYTES = 4 << 20  # The small blocks of a log are merged up to this size.
_BUFFER_BYTES = 1 << 20
_END_BYTES = (
  1 << 16
)  # The end of a log, which a resume downloads, is kept small.


def _sha256(data: bytes) -> str:
  return hashlib.sha256(data).hexdigest()


class Uploader:
  """Uploads entries. Their blocks are all stored once `flush` has returned."""

  def __init__(self, store: Store, new_name: Callable[[], str]) -> None:
    self._store = store
    self._new_name = new_name
    self._waiting: dict[str, bytes] = {}
    self._buffer = bytearray()
    self._blocks: list[Block] = []

  def folder(self, path: pathlib.Path, item: Item) -> Entry:
    """Uploads a folder as one archive, because its files are often tiny."""
    sink = cast(IO[bytes], self)
    with tarfile.open(None, 'w|', sink, _BUFFER_BYTES) as archive:
      for file in sorted(x for x in path.rglob('*') if x.is_file()):
        member = tarfile.TarInfo(str(file.relative_to(path)))
        member.size = file.stat().st_size
        with file.open('rb') as source:
          archive.addfile(member, source)
    return Entry(True, item.mtime_ns, self._finish())

  def file(
    self,
    path: pathlib.Path,
    item: Item,
    old: Entry | None,
    is_same: bool,
    is_log: bool = False,
  ) -> Entry:
    """Uploads the part of a file that `old` does not hold.

    Args:
      path: The file, of which only `item.size` bytes count.
      item: Its state when it was captured.
      old: What was uploaded under its name before.
      is_same: Whether `old` came from this very file, which can only have grown
        or have lost a torn last line.
      is_log: Whether it may begin with a hole, whose blocks are then kept.
    """
    # A buffer could hold the bytes of a hole that has been filled since.
    with path.open('rb', buffering=0) as source:
      kept = _prefix(
        source, item.size, old.blocks if old else (), is_same, is_log
      )
      rest = item.size - sum(x.size for x in kept)
      # As in a binary counter, each byte is uploaded again only a few times.
      while kept and kept[-1].size < min(2 * rest, _MERGED_BYTES - rest):
        if is_log and deferred.is_hole(
          source, item.size - rest - kept[-1].size
        ):
          break
        rest += kept.pop().size
      source.seek(item.size - rest)
      for left in (_END_BYTES, 0) if is_log and rest > 2 * _END_BYTES else (0,):
        while data := source.read(min(rest - left, _BUFFER_BYTES)):
          rest -= self.write(data)
        kept += self._finish()
    return Entry(False, item.mtime_ns, tuple(kept))

  def write(self, data: bytes) -> int:
    """Appends to the current entry."""
    self._buffer += data
    while len(self._buffer) >= manifest.BLOCK_BYTES:
      self._cut()
    return len(data)

  def flush(self) -> None:
    waiting, self._waiting = self._waiting, {}
    self._store.write_all(waiting)

  def _cut(self) -> None:
    data = bytes(self._buffer[: manifest.BLOCK_BYTES])
    del self._buffer[: len(data)]
    block = Block(self._new_name(), len(data), _sha256(data))
    self._blocks.append(block)
    self._waiting[f'{BLOCKS}/{block.name}'] = data
    size = sum(map(len, self._waiting.values()))
    if size >= _CONCURRENT * manifest.BLOCK_BYTES:
      self.flush()

  def _finish(self) -> tuple[Block, ...]:
    if self._buffer:
      self._cut()
    blocks, self._blocks = self._blocks, []
    return tuple(blocks)


def _prefix(
  source: IO[bytes],
  size: int,
  blocks: Sequence[Block],
  is_same: bool,
  has_holes: bool = False,
) -> list[Block]:
  """Returns the leading blocks that the first `size` bytes of a file match."""
  ends = list(itertools.accumulate(x.size for x in blocks))
  blocks = blocks[: bisect.bisect_right(ends, size)]
  for index, block in enumerate(blocks):
    offset = ends[index] - block.size
    # The first block is always compared, because inode numbers are reused.
    is_compared = not is_same or index in (0, len(blocks) - 1)
    if is_compared and not (has_holes and deferred.is_hole(source, offset)):
      source.seek(offset)
      if _sha256(source.read(block.size)) != block.sha256:
        if is_same and index:
          return _prefix(source, size, blocks, False, has_holes)
        return list(blocks[:index])
  return list(blocks)


def is_replaced(log: pathlib.Path, old: Entry) -> bool:
  """Returns whether a log has lost more of what was uploaded than a torn line."""
  with log.open('rb', buffering=0) as source:
    size = os.fstat(source.fileno()).st_size
    last = old.blocks[-1].size if len(old.blocks) > 1 else 0
    first = old.blocks[:1]
    return size < old.size - last or len(
      _prefix(source, size, first, False, True)
    ) < len(first)


def verified(store: Store, blocks: Sequence[Block]) -> Iterator[bytes]:
  """Yields the contents of blocks. Raises DamagedError."""
  for start in range(0, len(blocks), _CONCURRENT):
    batch = blocks[start : start + _CONCURRENT]
    found = store.read_all((f'{BLOCKS}/{x.name}', x.size) for x in batch)
    for block, data in zip(batch, found, strict=True):
      if data is None or _sha256(data) != block.sha256:
        state = 'missing' if data is None else 'damaged'
        raise DamagedError(f'{store.url}/{BLOCKS}/{block.name} is {state}')
      yield data


class _Stream:
  """Reads a sequence of byte strings as one file."""

  def __init__(self, pieces: Iterator[bytes]) -> None:
    self._pieces = pieces
    self._rest = memoryview(b'')

  def read(self, size: int) -> bytes:
    self._rest = self._rest or memoryview(next(self._pieces, b''))
    data, self._rest = self._rest[:size], self._rest[size:]
    return bytes(data)


def _extract(source: IO[bytes], folder: pathlib.Path) -> None:
  folder.mkdir()
  try:
    with tarfile.open(None, 'r|', source, 1 << 16) as archive:
      for member in archive:
        target = folder / manifest.check_path(member.name)
        is_plain = member.isfile() and not member.issparse()
        content = archive.extractfile(member) if is_plain else None
        if content is None:
          raise DamagedError(f'{member.name!r} is not a regular file')
        target.parent.mkdir(parents=True, exist_ok=True)
        with target.open('wb') as file:
          shutil.copyfileobj(content, file, _BUFFER_BYTES)
  except tarfile.TarError as e:
    raise DamagedError(f'an archive cannot be read: {e}') from e


def remove(path: pathlib.Path) -> None:
  """Removes a file or a folder, if it exists."""
  if path.is_dir() and not path.is_symlink():
    shutil.rmtree(path)
  else:
    path.unlink(missing_ok=True)


def download(store: Store, entry: Entry, target: pathlib.Path) -> None:
  """Writes an entry, which appears only when it is complete and verified.

  Raises:
    DamagedError: A block is missing or altered.
  """
  target.parent.mkdir(parents=True, exist_ok=True)
  partial = target.with_name(f'.{target.name}.download')
  remove(partial)
  pieces = verified(store, entry.blocks)
  try:
    if entry.is_folder:
      _extract(cast(IO[bytes], _Stream(pieces)), partial)
    else:
      with partial.open('wb') as file:
        file.writelines(pieces)
    # The times tell what is unchanged, and whether a summary is current.
    os.utime(partial, ns=(entry.mtime_ns, entry.mtime_ns))
    remove(target)
    partial.rename(target)
  finally:
    remove(partial)


def extend(store: Store, entry: Entry, target: pathlib.Path) -> None:
  """Downloads what the local copy of a growing file lacks.

  Raises:
    DamagedError: A block is missing or altered. Those before it are kept.
  """
  kept = []
  if target.is_file():
    with target.open('rb') as source:
      kept = _prefix(source, target.stat().st_size, entry.blocks, is_same=True)
  if not kept:  # Whoever is reading the old file keeps it.
    kept = list(entry.blocks[:1])
    download(store, entry._replace(blocks=tuple(kept)), target)
  with target.open('r+b') as file:
    file.seek(sum(x.size for x in kept))
    file.writelines(verified(store, entry.blocks[len(kept) :]))
    file.truncate()
  os.utime(target, ns=(entry.mtime_ns, entry.mtime_ns))
