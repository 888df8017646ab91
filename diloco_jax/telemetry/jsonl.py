"""Files of JSON lines, of which a kill can tear at most the last one.

A line counts once its line break is written. Whatever stands after the last
line break is torn: readers leave it out, and the next writer removes it.
"""

from collections.abc import Iterator, Mapping
import contextlib
import functools
import json
import math
import os
import pathlib
import threading
from typing import IO, Any

import numpy as np

from diloco_jax.host.fs import deferred
from diloco_jax.host.fs import disk
from diloco_jax.host.fs import room

LINE_BYTES_MAX = 64 << 20  # of one line; a longer one is malformed
POLL_BYTES_MAX = 8 << 20  # read by one poll of one file

Row = dict[str, Any]  # The object of one line.
Position = tuple[int | str, ...]  # Of a `LineTail` in its file.


class MalformedLineError(ValueError):
  """A whole line that is not what the file should hold."""

  def __init__(self, path: str | os.PathLike, line: int, detail: str) -> None:
    self.line = line
    super().__init__(f'{path}:{line}: {detail}')


def _scalar(value: Any) -> Any:
  if isinstance(value, np.generic):
    return value.item()
  raise TypeError(f'cannot write a {type(value).__name__} as JSON')


def finite(value: Any) -> Any:
  """The same JSON value with null in the place of every NaN and infinity."""
  if type(value) in (int, str) or (
    type(value) is float and math.isfinite(value)
  ):
    return value
  if isinstance(value, np.generic):
    value = value.item()
  if isinstance(value, float) and not math.isfinite(value):
    return None
  if isinstance(value, Mapping):
    return {key: finite(item) for key, item in value.items()}
  if isinstance(value, (list, tuple)):
    return [finite(item) for item in value]
  return value


_ENCODER = json.JSONEncoder(
  allow_nan=False, default=_scalar, separators=(',', ':')
)


def encode_line(fields: Mapping[str, Any]) -> bytes:
  """One compact JSON line; numbers that JSON does not have become null."""
  try:
    text = _ENCODER.encode(fields)
  except ValueError:
    text = _ENCODER.encode(finite(fields))
  return text.encode() + b'\n'


def _refuse_constant(name: str) -> Any:
  raise ValueError(f'{name} is not JSON')


_DECODER = json.JSONDecoder(parse_constant=_refuse_constant)


def decode_line(
  raw: bytes, path: str | os.PathLike, line: int
) -> dict[str, Any]:
  """The object of one line. Raises MalformedLineError."""
  try:
    text = raw.decode('utf-8', 'surrogatepass').removeprefix('\ufeff')
    fields = _DECODER.decode(text)
  except (ValueError, RecursionError) as e:
    raise MalformedLineError(path, line, f'not JSON: {e}') from e
  if not isinstance(fields, dict):
    raise MalformedLineError(path, line, 'not a JSON object')
  return fields


class LineFile:
  """Appends whole lines. Safe to call from several threads."""

  def __init__(self, path: str | os.PathLike) -> None:
    path = pathlib.Path(path)
    path.parent.mkdir(parents=True, exist_ok=True)
    flags = os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC
    self._path = path.absolute()
    self._fd = room.retried(
      path, lambda: os.open(path, flags, 0o644), room.LINES
    )
    self._lock = threading.Lock()
    self._open = True
    self._is_released = False
    self._mirrored = path.absolute() if deferred.is_mirrored(path) else None
    _cut_torn_line(self._fd)

  def keep_present(self) -> None:
    """Writes the file again if it was removed from a bucket's staging folder."""
    if self._mirrored is None:
      return
    with contextlib.suppress(FileNotFoundError):
      if os.path.samestat(os.fstat(self._fd), self._mirrored.stat()):
        return
    with disk.replacing(self._mirrored) as file:
      while data := os.pread(self._fd, POLL_BYTES_MAX, file.tell()):
        file.write(data)
    with self._mirrored.open('a+b') as file:
      os.dup2(file.fileno(), self._fd, inheritable=False)

  def append(self, line: bytes, durable: bool = False) -> None:
    """Hands a line to the operating system, and to the disk if `durable`.

    A killed process loses nothing that was appended; a machine that loses
    power keeps what was durable.

    Raises:
      OSError: the line is not there, and the file is as it was before (only
        where fsync failed the line may be there).
    """
    assert line.endswith(b'\n')
    with self._lock:
      if not self._open:
        raise ValueError('append to a closed file')
      if self._mirrored is not None:
        self.keep_present()
      write = functools.partial(self._write, line)
      room.retried(self._path, write, room.LINES)
    if durable:
      os.fsync(self._fd)

  def release(self) -> None:
    """Closes the descriptor until it is next used. Only a sole thread may call it."""
    # A mirrored file needs its descriptor for `keep_present`.
    if self._open and not self._is_released and self._mirrored is None:
      self._is_released = True
      os.close(self._fd)

  def _write(self, line: bytes) -> None:
    done, fd = 0, self.fileno()
    try:
      while done < len(line):
        done += os.write(fd, line[done:])
    except OSError:
      # A full disk may take a part. Take it back, unless an older process
      # that still lives has appended behind it.
      end = os.lseek(fd, 0, os.SEEK_CUR)
      if done and os.fstat(fd).st_size == end:
        os.ftruncate(fd, end - done)
      raise

  def fileno(self) -> int:
    if self._is_released:
      self._fd = os.open(self._path, os.O_RDWR | os.O_APPEND | os.O_CLOEXEC)
      self._is_released = False
    return self._fd

  def close(self) -> None:
    with self._lock:
      was_open, self._open = self._open, False
      if was_open and not self._is_released:
        os.close(self._fd)


def _cut_torn_line(fd: int) -> None:
  """Removes what a killed writer left after the last line break."""
  size = os.fstat(fd).st_size
  if (end := _line_start(fd, size)) < size:
    os.ftruncate(fd, end)


def _line_start(fd: int, end: int) -> int:
  """Returns the offset after the last line break before `end`, or 0."""
  while end > 0:
    begin = max(0, end - (1 << 12))
    if (at := os.pread(fd, end - begin, begin).rfind(b'\n')) >= 0:
      return begin + at + 1
    end = begin
  return 0


def last_rows(path: pathlib.Path, count: int = 1) -> list[Row]:
  """Returns the readable ones of a file's last lines, or [] without a file."""
  tail = LineTail(path)
  rows = []
  with contextlib.suppress(OSError):
    tail.skip(keep=count)
    for raw in tail.poll():
      with contextlib.suppress(MalformedLineError):
        rows.append(decode_line(raw, path, 0))
  return rows[-count:]


def read_lines(path: str | os.PathLike) -> Iterator[tuple[int, dict[str, Any]]]:
  """(line number, object) of every whole line.

  Raises:
    MalformedLineError: with file and line, for anything but a torn last line.
  """
  deferred.require(pathlib.Path(path))
  with open(path, 'rb') as file:
    for number, raw in whole_lines(file, path):
      yield number, decode_line(raw, path, number)


def whole_lines(
  file: IO[bytes], path: str | os.PathLike, number: int = 1
) -> Iterator[tuple[int, bytes]]:
  """Yields the remaining whole lines of a file, numbered from `number`."""
  while raw := file.readline(LINE_BYTES_MAX):
    if not raw.endswith(b'\n'):
      if len(raw) == LINE_BYTES_MAX:
        raise MalformedLineError(path, number, 'too long')
      return
    yield number, raw
    number += 1


class LineTail:
  """Reads what was appended since the last poll, whole lines only."""

  def __init__(
    self,
    path: str | os.PathLike,
    piece_bytes: int | None = None,
    offset: int = 0,
  ) -> None:
    """`piece_bytes`: read by one poll; None: POLL_BYTES_MAX."""
    self.path = pathlib.Path(path)
    self.is_behind = False  # the last poll has read a whole piece
    self._piece_bytes = piece_bytes
    self.offset = offset  # Bytes that have been read.
    self._last = b''  # The last few of them.

  def poll(self) -> list[bytes]:
    """New lines; at most one piece at a time, [] without a file."""
    self.is_behind = False
    try:
      with open(self.path, 'rb') as file:
        return self.read(file)
    except FileNotFoundError:
      return []

  def read(self, file: IO[bytes]) -> list[bytes]:
    """Does what `poll` does, with the file already open."""
    most = self._piece_bytes or POLL_BYTES_MAX
    data = self._bytes(file, self.offset, most)
    while len(data) == most < POLL_BYTES_MAX and b'\n' not in data:
      most *= 2
      data = self._bytes(file, self.offset, most)
    self.is_behind = len(data) == most
    # Only whole lines are consumed, so that a torn tail that the next writer
    # removes was never counted.
    end = data.rfind(b'\n') + 1
    if not end and self.is_behind:
      end = len(data)  # no line is that long: leave it behind
    self.offset += end
    self._last = data[max(0, end - 256) : end] or self._last
    return data[:end].splitlines(keepends=True)

  def _bytes(self, file: IO[bytes], offset: int, size: int) -> bytes:
    file.seek(offset)
    data = file.read(size)
    if b'\0' in data and deferred.require(self.path, offset):
      return os.pread(file.fileno(), size, offset)
    return data

  def unread_bytes(self) -> int:
    try:
      return max(0, self.path.stat().st_size - self.offset)
    except OSError:
      return 0

  def skip(self, keep: int = 0) -> None:
    """Continues with the last `keep` whole lines, without reading the others."""
    with contextlib.suppress(FileNotFoundError), open(self.path, 'rb') as file:
      self.offset = file.seek(0, os.SEEK_END) + 1
      for _ in range(keep + 1):
        self.offset = _line_start(file.fileno(), self.offset - 1)

  def position(self) -> Position:
    return self.offset, self._last.hex()

  def seek(self, position: Position) -> bool:
    """Continues at a `position`; returns whether the file still matches it."""
    self.offset, self._last = int(position[0]), bytes.fromhex(str(position[1]))
    if not self.offset:
      return True
    with open(self.path, 'rb') as file:
      size = len(self._last)
      return self._bytes(file, self.offset - size, size) == self._last
