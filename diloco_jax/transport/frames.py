"""Frames: how a message and its payload are cut for the wire, and checked.

A frame is a header and a body. Control: one frame, the message as JSON. Bulk:
a head frame (the message, the codec and the lengths of the buffers as JSON),
then chunks of the buffers' bytes, one after the other. Chunks name their
message, so that one of a higher priority may pass between them. A stream that
is closed ends with a frame that says so, as gRPC does not tell a server whether
a client has closed it or is gone.

Everything that is read here comes from outside and is hostile until checked.
"""

from collections import deque
from collections.abc import Iterator
import functools
import itertools
import json
import struct
import threading
from typing import Any
import weakref

import numpy as np
import xxhash

from diloco_jax.protocol import messages as m
from diloco_jax.protocol import serialization
from diloco_jax.transport.base import BUFFERS_MAX
from diloco_jax.transport.base import KIND_MAX
from diloco_jax.transport.base import Delivery
from diloco_jax.transport.base import Payload

MAGIC = b'DiLo'
WIRE_VERSION = 1
CONTROL, HEAD, CHUNK, END = 1, 2, 3, 4
HEARTBEAT = 5  # Sent only to a peer that has asked for heartbeats.
# magic, wire version, kind, spare, message number, body length, checksum
HEADER = struct.Struct('<4sBBHIIQ')
CONTROL_BYTES_MAX = 1 << 20
CHUNK_BYTES_MAX = 1 << 24
ALIGNMENT = 64  # bytes; XLA on CPUs takes such an array as it is
ALIGNED_BYTES_MIN = 4096  # Smaller buffers are cheap to copy, and not padded.
PARTIAL_MAX = 4  # messages of one stream that have begun and not ended


class FrameError(ValueError):
  """A frame that nobody who speaks this protocol would send."""


def _frame(kind: int, number: int, *parts: Any) -> bytes:
  """Header and body in one copy."""
  digest = xxhash.xxh3_64()
  length = 0
  for part in parts:
    digest.update(part)
    length += len(part)
  header = HEADER.pack(
    MAGIC, WIRE_VERSION, kind, 0, number, length, digest.intdigest()
  )
  return b''.join((header, *parts))


def _json(value: Any) -> bytes:
  text = serialization.to_json(value).encode()
  if len(text) > CONTROL_BYTES_MAX:
    raise ValueError(f'{len(text)} bytes of JSON, at most {CONTROL_BYTES_MAX}')
  return text


def control_frame(message: m.Message) -> bytes:
  """A message without payload.

  Raises:
    ValueError: it holds a number that is not finite, or is too large.
  """
  return _frame(CONTROL, 0, _json(message))


def bulk_frames(
  number: int, message: m.Message, payload: Payload, chunk_bytes: int
) -> Iterator[bytes]:
  """A message with its payload; chunks are made as they are asked for.

  Raises:
    ValueError: at once, as `control_frame`.
  """
  chunks = (chunk_frame(number, x) for x in cut(payload, chunk_bytes))
  return itertools.chain((head_frame(number, message, payload),), chunks)


def head_frame(number: int, message: m.Message, payload: Payload) -> bytes:
  """Returns the first frame of a message with a payload."""
  head = {
    'message': message,
    'kind': payload.kind,
    'lengths': [int(x.nbytes) for x in payload.buffers],
  }
  return _frame(HEAD, number, _json(head))


def chunk_frame(number: int, parts: list[memoryview]) -> bytes:
  """Returns the frame of one chunk from `cut`."""
  return _frame(CHUNK, number, *parts)


def cut(payload: Payload, chunk_bytes: int) -> Iterator[list[memoryview]]:
  """Yields the parts of the payload's buffers that make up each chunk."""
  chunk_bytes = min(chunk_bytes, CHUNK_BYTES_MAX)
  parts: list[memoryview] = []
  room = chunk_bytes
  for buffer in payload.buffers:
    view = memoryview(buffer)
    while len(view):
      parts.append(view[:room])
      view = view[len(parts[-1]) :]
      room -= len(parts[-1])
      if room == 0:
        yield parts
        parts, room = [], chunk_bytes
  if parts:
    yield parts


def end_frame() -> bytes:
  """Nothing comes after it."""
  return _frame(END, 0)


def heartbeat_frame(received: int) -> bytes:
  """Returns a heartbeat with the number of payload bytes received so far."""
  return _frame(HEARTBEAT, received % (1 << 32))


def acknowledged(heartbeat: bytes) -> int:
  """Returns the number of bytes in a heartbeat, which is modulo 2**32."""
  *_, received, _, _ = HEADER.unpack(heartbeat)
  return int(received)


def is_heartbeat(frame: bytes) -> bool:
  if len(frame) != HEADER.size:
    return False
  return frame == heartbeat_frame(acknowledged(frame))


def _refuse_constant(name: str) -> Any:
  raise FrameError(f'{name} is not a number here')


def _parse_json(body: memoryview) -> Any:
  if len(body) > CONTROL_BYTES_MAX:
    raise FrameError(f'{len(body)} bytes of JSON')
  data = bytes(body)
  try:
    # Given bytes, `loads` would also accept UTF-16 and encoded surrogates.
    value = json.loads(data.decode(), parse_constant=_refuse_constant)
    if b'\\u' in data:
      # A half of a surrogate pair would be a text that no file takes.
      json.dumps(value, ensure_ascii=False).encode()
  except FrameError:
    raise
  except (ValueError, RecursionError) as e:
    raise FrameError(f'not JSON: {str(e)[:80]}') from e
  return value


@functools.cache
def _keep_freed_memory() -> None:
  """Make glibc keep what is freed, for the frames that come next.

  At first it gives blocks of a frame's size back to the system, which costs a
  page fault for every page of every frame: about a tenth of the CPU time of
  a transfer. It stops once a larger block has been freed, up to 32 MiB. Nothing
  is written, so no page of this one is ever touched.
  """
  bytes(31 << 20)


class Pool:
  """Receive buffers, used again when nobody holds a view of them.

  Fresh memory costs a page fault for every page; large NumPy buffers that are
  used again do not.
  """

  def __init__(self, keep: int | None = 8):
    _keep_freed_memory()
    # Any thread may append, without the lock, when it drops the last view.
    self._unused: deque[np.ndarray] = deque(maxlen=keep)
    self._lock = threading.Lock()

  def take(self, nbytes: int) -> np.ndarray:
    """[nbytes] uint8 of undefined content, aligned."""
    with self._lock:
      memory = self._free(nbytes + ALIGNMENT)
      if memory is None:
        # The spare pages cost nothing until a slightly larger buffer uses them.
        memory = np.empty(nbytes + nbytes // 8 + ALIGNMENT, np.uint8)
      begin = -memory.ctypes.data % ALIGNMENT
      taken = np.frombuffer(memoryview(memory), np.uint8, nbytes, begin)
      # All that derives from `taken` keeps it alive: slices, `np.frombuffer`,
      # arrays that JAX made without a copy. The memoryview stops NumPy from
      # letting slices refer to the memory directly.
      weakref.finalize(taken, self._unused.append, memory)
      return taken

  def _free(self, nbytes: int) -> np.ndarray | None:
    for _ in range(len(self._unused)):
      memory = self._unused.pop()
      if nbytes <= memory.nbytes <= 2 * nbytes + 4096:
        return memory
      self._unused.appendleft(memory)
    if self._unused:  # New memory replaces unused memory instead of adding.
      self._unused.popleft()
    return None


_POOLS = weakref.WeakValueDictionary[type, Pool]()


def contribution_pool() -> Pool:
  """Returns the pool of all contributions in this process, while it has a user.

  It keeps as many buffers as were once in use at the same time. The syncer copies
  each contribution as it arrives, into the buffer that the previous one has left.
  """
  return _POOLS.setdefault(m.Contribution, Pool(keep=None))


class _Partial:
  """A bulk message that is arriving."""

  def __init__(
    self, message: m.Message, kind: str, lengths: list[int], pool: Pool
  ):
    self.message = message
    self.kind = kind
    self.missing = sum(lengths)
    self._spans: list[tuple[int, int]] = []
    stop = 0
    for length in lengths:
      start = stop + (-stop % ALIGNMENT if length >= ALIGNED_BYTES_MIN else 0)
      stop = start + length
      self._spans.append((start, stop))
    # A pool would keep the memory of a donation long after its only use.
    if isinstance(message, m.Donation):
      pool = Pool(keep=0)
    self._memory = _POOLS.get(type(message), pool).take(stop)
    self._unfilled = self._spans[::-1]

  def fill(self, body: memoryview) -> None:
    """Appends bytes, of which there are no more than are missing."""
    self.missing -= len(body)
    while body:
      start, stop = self._unfilled.pop()
      if start + len(body) < stop:
        self._unfilled.append((start + len(body), stop))
        stop = start + len(body)
      # NumPy would release the GIL, which costs about as much as the copy.
      self._memory.data[start:stop] = body[: stop - start]
      body = body[stop - start :]

  def payload(self) -> Payload:
    views = (self._memory[start:stop] for start, stop in self._spans)
    return Payload(self.kind, tuple(views))


class Parser:
  """The reading end of one stream of one peer."""

  def __init__(
    self,
    peer: str,
    allowed: tuple[type, ...],
    message_bytes_max: int,
    pool: Pool,
  ):
    self._peer = peer
    self._allowed = allowed
    self._message_bytes_max = message_bytes_max
    self._pool = pool
    self._partial: dict[int, _Partial] = {}
    self.is_ended = False

  @property
  def is_amid(self) -> bool:
    """Whether a message has begun and not ended."""
    return bool(self._partial)

  @property
  def arriving(self) -> m.Message | None:
    """The unfinished message that began last, which is the one that moves."""
    return next((x.message for x in reversed(self._partial.values())), None)

  def feed(self, frame: bytes) -> Delivery | None:
    """The message that this frame completes, if any.

    Raises:
      FrameError: the peer does not keep to the protocol; drop it.
    """
    if len(frame) < HEADER.size:
      raise FrameError(f'{len(frame)} bytes are no frame')
    magic, version, kind, _, number, length, checksum = HEADER.unpack_from(
      frame
    )
    if magic != MAGIC:
      raise FrameError('not a frame of this protocol')
    if version != WIRE_VERSION:
      raise FrameError(f'wire version {version}, expected {WIRE_VERSION}')
    body = memoryview(frame)[HEADER.size :]
    if length != len(body):
      raise FrameError(f'{len(body)} bytes, announced {length}')
    if xxhash.xxh3_64_intdigest(body) != checksum:
      raise FrameError('wrong checksum')
    if self.is_ended:
      raise FrameError('a frame after the end')
    if kind == END:
      if body or self._partial:
        raise FrameError('an end amid a message')
      self.is_ended = True
      return None
    if kind == CONTROL:
      message = self._message(_parse_json(body))
      if isinstance(message, m.BULK):
        raise FrameError(f'{type(message).__name__} without its payload')
      return Delivery(self._peer, message, None)
    if kind == HEAD:
      return self._begin(number, _parse_json(body))
    if kind == CHUNK:
      return self._fill(number, body)
    raise FrameError(f'unknown kind {kind}')

  def _message(self, plain: Any) -> m.Message:
    try:
      message = serialization.message_from_plain(plain)
    except (serialization.MalformedError, OverflowError) as e:
      raise FrameError(str(e)) from e
    if not isinstance(message, self._allowed):
      raise FrameError(f'{type(message).__name__} goes the other way')
    return message

  def _begin(self, number: int, head: Any) -> Delivery | None:
    if not isinstance(head, dict) or head.keys() != {
      'message', 'kind', 'lengths',
    }:  # fmt: skip
      raise FrameError('not a head')
    message = self._message(head['message'])
    if not isinstance(message, m.BULK):
      raise FrameError(f'{type(message).__name__} with a payload')
    kind, lengths = head['kind'], head['lengths']
    if not isinstance(kind, str) or len(kind) > KIND_MAX:
      raise FrameError('no name of a codec')
    if not isinstance(lengths, list) or len(lengths) > BUFFERS_MAX:
      raise FrameError('no list of lengths')
    if not all(type(x) is int and x >= 0 for x in lengths):
      raise FrameError('lengths are not numbers')
    if sum(lengths) > self._message_bytes_max:
      raise FrameError(
        f'{sum(lengths)} bytes, at most {self._message_bytes_max}'
      )
    if number in self._partial or len(self._partial) >= PARTIAL_MAX:
      raise FrameError('too many messages at once')
    try:
      partial = _Partial(message, kind, lengths, self._pool)
    except MemoryError as e:
      raise FrameError(f'no memory for {sum(lengths)} bytes') from e
    if not sum(lengths):
      return Delivery(self._peer, message, partial.payload())
    self._partial[number] = partial
    return None

  def _fill(self, number: int, body: memoryview) -> Delivery | None:
    partial = self._partial.get(number)
    if partial is None:
      raise FrameError('a chunk of nothing')
    if not 0 < len(body) <= partial.missing:
      raise FrameError('a chunk that does not fit')
    partial.fill(body)
    if partial.missing:
      return None
    del self._partial[number]
    return Delivery(self._peer, partial.message, partial.payload())
