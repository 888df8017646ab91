"""The files of an event log: the current one, and sealed segments before it.

A log starts as one file of JSON lines, `WHO.jsonl` (format 1). When that file
is full, it is compressed into `WHO.sealed/NNNNNN.jsonl.gz` and replaced by a
file that starts with a header (format 2). The replacement is the only commit
point: a reader follows the header of the file that it has opened, and the
segments that a header refers to never change.

Replay can start only where a process started, so the `event` lines are kept in
the oldest segments and dropped from the later ones. All other lines, which are
called decisions, are always kept.
"""

from collections.abc import Callable, Iterable, Iterator
import contextlib
import gzip
import io
import logging
import math
import os
import pathlib
import string
import threading
from typing import IO, NamedTuple
import zlib

import xxhash

from diloco_jax import run_dir
from diloco_jax.host.fs import deferred
from diloco_jax.host.fs import disk
from diloco_jax.telemetry import jsonl

FORMAT = 2
HEADER = 'tape_segment'  # The kind of the first line of a file in format 2.
_HEADER_MARK = b'{"kind":"tape_segment"'
_EVENT_MARK = b'"kind":"event"'
_HEAD_BYTES = 48  # The time and the kind come first in a line.
_COMPRESSION_LEVEL = 3  # Higher levels take twice as long to save a tenth.

Lines = Iterator[tuple[int, bytes]]  # Each with its line number.


def is_event(raw: bytes) -> bool:
  """Returns whether a line is an `event`, without parsing it."""
  return _EVENT_MARK in raw[:_HEAD_BYTES]


class Header(NamedTuple):
  """What a file of the log says about itself and the segments before it."""

  number: int = 1  # Of this segment.
  has_events: bool = True
  bytes_before: int = 0  # As they were written, including events.
  digest: str = ''  # Of all earlier decisions.
  landmarks: tuple[jsonl.Row, ...] = ()  # See `_Landmarks`.

  def encode(self) -> bytes:
    fields = {'kind': HEADER, 't_s': 0.0, 'format': FORMAT, **self._asdict()}
    return jsonl.encode_line(fields)


def _read_header(file: IO[bytes], path: pathlib.Path) -> Header:
  """Reads the header if there is one, and leaves the file just after it."""
  raw = file.readline(jsonl.LINE_BYTES_MAX)
  if not raw.startswith(_HEADER_MARK):
    file.seek(0)
    return Header()
  line = jsonl.decode_line(raw, path, 1)
  if line.get('format') != FORMAT:
    detail = f'format {line.get("format")} needs a newer version of diloco_jax'
    raise jsonl.MalformedLineError(path, 1, detail)
  for name, default in Header._field_defaults.items():
    expected = list if name == 'landmarks' else type(default)
    if not isinstance(line.get(name), expected):
      raise jsonl.MalformedLineError(path, 1, f'the header has no {name}')
  if line['digest'].strip(string.hexdigits):  # It becomes part of a file name.
    raise jsonl.MalformedLineError(path, 1, 'the header has no digest')
  line['landmarks'] = tuple(line['landmarks'])
  return Header(*(line[name] for name in Header._fields))


class Segment(NamedTuple):
  """One open file of a log."""

  path: pathlib.Path
  header: Header
  file: IO[bytes]

  def lines(self, events: bool = True) -> Lines:
    """Yields the whole lines after the header, once."""
    first = 2 if self.file.tell() else 1
    try:
      for number, raw in jsonl.whole_lines(self.file, self.path, first):
        if events or not is_event(raw):
          yield number, raw
    except _DAMAGE as e:
      raise _damaged(self.path, e) from e


_DAMAGE = (EOFError, gzip.BadGzipFile, zlib.error)


def _damaged(path: pathlib.Path, cause: object) -> jsonl.MalformedLineError:
  detail = f'this segment of the event log cannot be read: {cause}'
  return jsonl.MalformedLineError(path, 1, detail)


@contextlib.contextmanager
def open_current(path: str | os.PathLike[str]) -> Iterator[Segment]:
  """Opens the file that is appended to. Raises FileNotFoundError."""
  path = pathlib.Path(path)
  with open(path, 'rb') as file:
    yield Segment(path, _read_header(file, path), file)


@contextlib.contextmanager
def open_sealed(log: pathlib.Path, number: int) -> Iterator[Segment]:
  """Opens a sealed segment. Raises MalformedLineError if it is missing."""
  path = run_dir.sealed_segment(log, number)
  deferred.require(path)
  with contextlib.ExitStack() as stack:
    try:
      file = stack.enter_context(io.BufferedReader(gzip.GzipFile(path)))
      header = _read_header(file, path)
    except (FileNotFoundError, *_DAMAGE) as e:
      raise _damaged(path, e) from e
    if header.number != number or not file.tell():
      raise _damaged(path, f'it is not segment {number}')
    yield Segment(path, header, file)


def sealed_before(current: Segment) -> Iterator[Segment]:
  """Yields the sealed segments in order. Each is open until the next."""
  for number in range(1, current.header.number):
    with open_sealed(current.path, number) as segment:
      yield segment


def check_complete(current: Segment) -> None:
  """Raises MalformedLineError if a sealed segment is missing."""
  present = deferred.names(run_dir.sealed_folder(current.path))
  for number in range(1, current.header.number):
    if (
      path := run_dir.sealed_segment(current.path, number)
    ).name not in present:
      raise _damaged(path, 'it is missing')


class _Landmarks:
  """The decisions that answer the usual questions about the end of a log.

  These are the last of each kind, the one with the highest `global_step` of
  each kind, and the one with the highest `t_s`.
  """

  def __init__(self, earlier: Iterable[jsonl.Row]) -> None:
    self._best: dict[tuple[str, str], tuple[float, int, jsonl.Row]] = {}
    self._count = 0
    for line in earlier:
      self.add(line)

  def add(self, line: jsonl.Row) -> None:
    self._count += 1
    kind = str(line.get('kind'))
    for key, value in (
      (('last', kind), self._count),
      (('global_step', kind), line.get('global_step')),
      (('t_s', ''), line.get('t_s')),
    ):
      best = self._best[key][0] if key in self._best else -math.inf
      if isinstance(value, (int, float)) and value >= best:
        self._best[key] = value, self._count, line

  def lines(self) -> tuple[jsonl.Row, ...]:
    by_position = {position: line for _, position, line in self._best.values()}
    return tuple(by_position[x] for x in sorted(by_position))


class Sealing(NamedTuple):
  """When and how a log is sealed."""

  segment_bytes: int  # The size at which a file is sealed; 0 means never.
  replay_bytes: int  # Segments that start before this offset keep their events.
  # Called with the next header's digest, just before that header is committed.
  on_seal: Callable[[str], None] | None = None
  records_events: bool = True  # Otherwise, not even the current file has any.


def _seal(path: pathlib.Path, sealing: Sealing) -> None:
  """Moves the lines of the current file into a new sealed segment."""
  for partial in (  # These were left behind by a crash.
    *path.parent.glob(f'.{path.name}.*'),
    *run_dir.sealed_folder(path).glob('.*'),
  ):
    partial.unlink()
  with open_current(path) as current:
    old = current.header
    has_events = old.bytes_before < sealing.replay_bytes
    landmarks = _Landmarks(old.landmarks)
    digest = xxhash.xxh64(old.digest.encode())
    size = 0
    with (
      disk.replacing(run_dir.sealed_segment(path, old.number)) as file,
      gzip.GzipFile('', 'wb', _COMPRESSION_LEVEL, file, mtime=0) as packed,
      io.BufferedWriter(packed, 1 << 20) as out,
    ):
      out.write(old._replace(has_events=has_events, landmarks=()).encode())
      for number, raw in current.lines():
        size += len(raw)
        if not is_event(raw):
          digest.update(raw)
          # A damaged line is copied, and reported by whoever reads it.
          with contextlib.suppress(jsonl.MalformedLineError):
            landmarks.add(jsonl.decode_line(raw, path, number))
        elif not has_events:
          continue
        out.write(raw)
  new = Header(
    number=old.number + 1,
    bytes_before=old.bytes_before + size,
    digest=digest.hexdigest(),
    landmarks=landmarks.lines(),
  )
  disk.sync(run_dir.sealed_folder(path))
  disk.sync(path.parent)
  if sealing.on_seal is not None:
    sealing.on_seal(new.digest)
  with disk.replacing(path) as file:
    file.write(new.encode())
  disk.sync(path.parent)


class SealingFile:
  """A `jsonl.LineFile` that seals itself when it is full.

  A process that was given up for dead may still have the log open. Every writer
  therefore holds a shared lock, and only a sole writer seals.
  """

  def __init__(self, path: str | os.PathLike[str], sealing: Sealing) -> None:
    self._path = pathlib.Path(path)
    self._sealing = sealing
    self._mutex = threading.Lock()
    self._is_closed = False
    self._file: jsonl.LineFile | None = None
    self._room = 0  # Bytes that can be appended before the next seal.
    self._with_room()

  def _open(self) -> jsonl.LineFile:
    while self._file is None:
      file = jsonl.LineFile(self._path)
      try:
        disk.lock_if_possible(file.fileno(), shared=True)
        status = os.fstat(file.fileno())
        with open_current(self._path) as current:
          # Another writer may have sealed the file before it was locked.
          if os.path.samestat(status, os.fstat(current.file.fileno())):
            used = status.st_size - current.file.tell()
            self._file, self._room = file, self._sealing.segment_bytes - used
      finally:
        if self._file is None:
          file.close()
    return self._file

  def _with_room(self) -> jsonl.LineFile:
    """Returns the file to append to, after sealing it if it was full."""
    file = self._file or self._open()
    if self._room > 0 or not self._sealing.segment_bytes:
      return file
    file.keep_present()
    try:
      if disk.lock_if_possible(file.fileno(), wait=False):
        _seal(self._path, self._sealing)
    except (OSError, jsonl.MalformedLineError) as error:
      logging.warning('Could not compact %s: %s', self._path, error)
    finally:
      self._file = None
      file.close()
    file = self._open()
    self._room = self._sealing.segment_bytes  # Also postpones a failed seal.
    return file

  def append(self, line: bytes, durable: bool = False) -> None:
    """Appends a line, as `jsonl.LineFile.append` does."""
    with self._mutex:
      if self._is_closed:
        raise ValueError('append to a closed file')
      self._with_room().append(line, durable)
      self._room -= len(line)

  def release(self) -> None:
    """Gives up the descriptor and its lock, which only a sole writer may do."""
    if self._file is not None:
      self._file.release()

  def close(self) -> None:
    with self._mutex:
      self._is_closed = True
      if self._file is not None:
        self._file.close()


class Tail(jsonl.LineTail):
  """Reads the new decisions of a log, also when it is sealed in between."""

  def __init__(
    self, path: str | os.PathLike[str], piece_bytes: int | None = None
  ) -> None:
    super().__init__(path, piece_bytes)
    self._number = 1  # Of the segment that is being read.
    self._decisions = 0  # Returned from that segment so far.
    self._unread: list[bytes] = []  # Its other decisions, in reverse order.
    self._gaps: list[int] = []  # The sealed segments that could not be read.

  def poll(self) -> list[bytes]:
    """Returns at most about one piece of new decisions."""
    self.is_behind = False
    try:
      with open_current(self.path) as current:
        if current.header.number > self._number:
          lines = self._from_sealed()
        else:
          self.offset = max(self.offset, current.file.tell())
          lines = [x for x in self.read(current.file) if not is_event(x)]
          self._decisions += len(lines)
    except (FileNotFoundError, jsonl.MalformedLineError):
      return []
    return lines

  def _sealed_decisions(self, number: int) -> list[bytes] | None:
    """Returns the decisions of a segment, or None if it is missing or damaged."""
    try:
      with open_sealed(self.path, number) as segment:
        return [raw for _, raw in segment.lines(events=False)]
    except jsonl.MalformedLineError:
      return None

  def _from_sealed(self) -> list[bytes]:
    self.is_behind = True
    self.offset, self._last = 0, b''
    if not self._unread:
      decisions = self._sealed_decisions(self._number)
      if decisions is None:
        self._gaps.append(self._number)
        self._unread = [b'\n']  # The caller counts it as an unreadable line.
      else:
        self._unread = decisions[self._decisions :][::-1]
    lines, room = [], self._piece_bytes or jsonl.POLL_BYTES_MAX
    while self._unread and room > 0:
      lines.append(self._unread.pop())
      room -= len(lines[-1])
    self._decisions += len(lines)
    if not self._unread:
      self._number, self._decisions = self._number + 1, 0
    return lines

  def unread_bytes(self) -> int:
    try:
      with open_current(self.path) as current:
        header = current.header
        size = os.fstat(current.file.fileno()).st_size
    except (OSError, jsonl.MalformedLineError):
      return 0
    each = header.bytes_before // max(1, header.number - 1)
    return max(0, each * (header.number - self._number) + size - self.offset)

  def skip(self, keep: int = 0) -> None:
    """Continues in the current file, at its start unless it is very long."""
    with open_current(self.path) as current:
      self._number = current.header.number
    if self.unread_bytes() > 2 * jsonl.POLL_BYTES_MAX:
      super().skip(keep)

  def position(self) -> jsonl.Position:
    return (*super().position(), self._number, self._decisions, *self._gaps)

  def seek(self, position: jsonl.Position) -> bool:
    in_file, (number, decisions, *gaps) = position[:2], position[2:]
    if position == self.position():  # The log may not exist yet.
      return True
    self._gaps = [int(x) for x in gaps]
    if any(self._sealed_decisions(x) is not None for x in self._gaps):
      return False  # The position lies beyond lines that can now be read.
    with open_current(self.path) as current:
      newest = current.header.number
    self._number, self._decisions = int(number), int(decisions)
    # Decisions without an offset were read from a sealed segment.
    if self._number == newest and (in_file[0] or not decisions):
      return super().seek(tuple(in_file))
    self.offset = int(in_file[0])
    return self._number < newest
