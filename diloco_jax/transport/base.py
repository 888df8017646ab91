"""What every transport offers, and the bounds that it keeps.

A payload is a list of byte buffers with the name of a codec. Control messages
(without payload) and bulk (with one) travel apart: control never waits behind
bulk. Order is kept among control messages, and among bulk of one priority.
"""

from collections import deque
from collections.abc import Callable
import threading
from typing import NamedTuple, Protocol

import numpy as np

from diloco_jax.protocol import messages as m
from diloco_jax.transport.options import TransportOptions as TransportOptions

SYNCER = 'syncer'  # the only peer of a client
# A payload of this kind has the buffers of any number of differences in turn.
DIFFERENCES = 'differences'
KIND_MAX = 32  # characters in the name of a codec
BUFFERS_MAX = 1 << 16  # of a payload
PRIORITIES = (0, 1)


class Payload(NamedTuple):
  """Bytes that belong to a message.

  Who sends it may not change the bytes afterwards: they are read as the
  stream takes them. Received buffers belong to the receiver, and their memory
  is used again when nothing refers to any part of it.
  """

  kind: str  # the codec
  buffers: tuple[np.ndarray, ...]  # [n] uint8 each, contiguous

  @property
  def nbytes(self) -> int:
    return sum(x.nbytes for x in self.buffers)


def check_payload(message: m.Message, payload: Payload | None) -> None:
  """Raises ValueError where a payload is missing, odd, or one too many."""
  name = type(message).__name__
  if payload is None:
    if isinstance(message, m.BULK):
      raise ValueError(f'{name} without its payload')
    return
  if not isinstance(message, m.BULK):
    raise ValueError(f'{name} with a payload')
  if len(payload.kind) > KIND_MAX or len(payload.buffers) > BUFFERS_MAX:
    raise ValueError('the name of the codec or the list of buffers is long')
  for x in payload.buffers:
    if x.dtype != np.uint8 or x.ndim != 1 or not x.flags.c_contiguous:
      raise ValueError(f'buffers are [n] uint8, contiguous; got {x.dtype}')


def check(
  message: m.Message,
  payload: Payload | None,
  priority: int,
  allowed: tuple[type, ...],
) -> None:
  """Raises ValueError where a message may not be sent to anybody."""
  if not isinstance(message, allowed):
    raise ValueError(f'{type(message).__name__} goes the other way')
  if priority not in PRIORITIES:
    raise ValueError(f'priority {priority}, expected one of {PRIORITIES}')
  check_payload(message, payload)


# What tells one bulk message from another.
_IDENTITY = (
  'island', 'incarnation', 'recipient', 'recipient_incarnation', 'round',
  'fragment', 'capture', 'version', 'number', 'digest',
)  # fmt: skip


def identity(message: m.Message) -> tuple[object, ...]:
  """Equal for a message and its repetition, which says nothing new."""
  fields = (getattr(message, name, None) for name in _IDENTITY)
  return type(message), *fields


class Delivery(NamedTuple):
  """A message has arrived, whole."""

  peer: str
  message: m.Message
  payload: Payload | None


class PeerUp(NamedTuple):
  """A connection is there."""

  peer: str


class PeerDown(NamedTuple):
  """A connection is gone; what was on its way may be lost."""

  peer: str
  reason: str


class Trust(NamedTuple):
  """How an invited participant recognizes its syncer."""

  certificate: str  # In PEM. If empty, the machine's authorities are trusted.
  server_name: str  # In the certificate. If empty, the address's host.


class TokenRefused(NamedTuple):
  """The server does not take this token. Final: it is not tried again."""

  peer: str


Incoming = Delivery | PeerUp | PeerDown | TokenRefused


class Traffic(NamedTuple):
  """Bytes counted at the transport, headers included."""

  bytes_in: int
  bytes_out: int
  # Of these, messages with a payload.
  bulk_in: int = 0
  bulk_out: int = 0


def total(*parts: Traffic) -> Traffic:
  return Traffic(*map(sum, zip(*parts, strict=True)))


class Endpoint(Protocol):
  """One end of any number of connections; thread-safe.

  What comes from a peer stands between its PeerUp and its PeerDown.
  """

  def send(
    self,
    peer: str,
    message: m.Message,
    payload: Payload | None = None,
    priority: int = 0,
  ) -> bool:
    """Queue a message; never blocks.

    False: not queued, because the peer is unknown or gone or a bound is
    reached. True is no promise that it arrives.

    Args:
      peer: who gets it.
      message: of a kind that goes this way.
      payload: for the kinds that carry one, and only for them.
      priority: of a payload, 0 or 1; 1 waits while there is any 0.

    Raises:
      ValueError: a message or payload that may not be sent to anybody.
    """
    ...

  def receive(self, timeout_s: float | None) -> list[Incoming]:
    """What has come; waits for the first up to timeout_s, None for ever."""
    ...

  def wake(self) -> None:
    """Make a running or the next `receive` return."""
    ...

  def traffic(self) -> Traffic: ...

  @property
  def trouble(self) -> str:
    """Why there is no syncer, as far as known; '' if there is one."""

  def close(self) -> None:
    """Close everything, after what was sent; ends all threads."""
    ...


class Inbox:
  """What has arrived at an endpoint and was not received yet.

  Whoever puts a message beyond the bounds of its peer waits, which stops the
  reading of its stream, and so the sender. Control and bulk have bounds of
  their own, so that bulk that nobody takes does not stop control. One message
  has room in any case.
  """

  def __init__(self, messages_max: int, bytes_max: int):
    self._messages_max = messages_max
    self._bytes_max = bytes_max
    self._items: deque[Incoming] = deque()
    # (peer, is bulk) -> messages, bytes
    self._held: dict[tuple[str, bool], tuple[int, int]] = {}
    self._changed = threading.Condition()
    self._woken = False
    self._closed = False

  def put(self, item: PeerUp | PeerDown | TokenRefused) -> None:
    with self._changed:
      self._items.append(item)
      self._changed.notify_all()

  def put_message(
    self, item: Delivery, nbytes: int, is_gone: Callable[[], bool]
  ) -> None:
    """Wait for room and put it; not if its peer is gone meanwhile."""
    with self._changed:
      while not self._closed and not is_gone():
        if self._put(item, nbytes):
          return
        self._changed.wait()

  def offer_message(self, item: Delivery, nbytes: int) -> bool:
    """Put it if there is room now."""
    with self._changed:
      return self._put(item, nbytes)

  def _put(self, item: Delivery, nbytes: int) -> bool:
    key = (item.peer, item.payload is not None)
    messages, held = self._held.get(key, (0, 0))
    full = messages and (
      messages >= self._messages_max or held + nbytes > self._bytes_max
    )
    if not full:
      self._held[key] = (messages + 1, held + nbytes)
      self._items.append(item)
      self._changed.notify_all()
    return not full

  def take(self, timeout_s: float | None) -> list[Incoming]:
    with self._changed:
      self._changed.wait_for(
        lambda: self._items or self._woken or self._closed, timeout_s
      )
      self._woken = False
      items = list(self._items)
      self._items.clear()
      self._held.clear()
      self._changed.notify_all()
      return items

  def wake(self) -> None:
    with self._changed:
      self._woken = True
      self._changed.notify_all()

  def close(self) -> None:
    with self._changed:
      self._closed = True
      self._changed.notify_all()


class Receiver:
  """The receiving half of an `Endpoint`, which all transports share."""

  def __init__(self, options: TransportOptions):
    self._inbox = Inbox(options.queue_max, options.inflight_bytes_max)

  def receive(self, timeout_s: float | None) -> list[Incoming]:
    return self._inbox.take(timeout_s)

  def wake(self) -> None:
    self._inbox.wake()

  @property
  def trouble(self) -> str:
    return ''  # Only an end that dials the syncer may fail to reach it.


class Wrapper:
  """An endpoint that shows another one's messages to a subclass's two handlers."""

  def __init__(self, inner: Endpoint) -> None:
    self._inner = inner

  def _on_receive(self, item: Incoming) -> Incoming | None:
    """Returns what the receiver gets in place of an item, or None to consume it."""
    return item

  def _on_send(self, peer: str, message: m.Message) -> m.Message:
    """Returns what is sent in place of a message."""
    return message

  def receive(self, timeout_s: float | None) -> list[Incoming]:
    items = map(self._on_receive, self._inner.receive(timeout_s))
    return [x for x in items if x is not None]

  def send(
    self,
    peer: str,
    message: m.Message,
    payload: Payload | None = None,
    priority: int = 0,
  ) -> bool:
    message = self._on_send(peer, message)
    return self._inner.send(peer, message, payload, priority)

  @property
  def trouble(self) -> str:
    return self._inner.trouble

  def wake(self) -> None:
    self._inner.wake()

  def traffic(self) -> Traffic:
    return self._inner.traffic()

  def close(self) -> None:
    self._inner.close()

  def __getattr__(self, name: str) -> object:
    return getattr(self._inner, name)
