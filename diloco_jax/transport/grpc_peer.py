"""What both ends keep of one connection."""

import math
import threading
import time

from diloco_jax.protocol import messages as m
from diloco_jax.transport import base
from diloco_jax.transport import fanout
from diloco_jax.transport import frames
from diloco_jax.transport import progress
from diloco_jax.transport.grpc_settings import BULK
from diloco_jax.transport.grpc_settings import CONTROL
from diloco_jax.transport.grpc_settings import STREAMS
from diloco_jax.transport.outbox import Outbox

_BROADCASTS = fanout.Fanout()


class Peer:
  """An outbox for each stream, and how far the streams are."""

  def __init__(self, name: str, options: base.TransportOptions):
    self.name = name
    self.outboxes = {
      stream: Outbox(options.queue_max, options.inflight_bytes_max)
      for stream in STREAMS
    }
    self.open: set[str] = set()  # streams that are connected
    self.ended: set[str] = set()  # streams that ended as they should
    self.failed = False  # a stream has ended as it should not
    self.gone = False  # nothing of it is delivered any more
    self.reason = ''  # why it ended; a failure counts more than an end
    self.bytes_in = dict.fromkeys(STREAMS, 0)  # each by its own thread
    self.meter = progress.Meter()
    self._broadcasts: dict[int, m.Broadcast] = {}  # The last of each fragment.
    self.heard_at = time.monotonic()
    # Since when the rest of a message that has begun is waited for.
    self._amid_since: dict[str, float | None] = dict.fromkeys(STREAMS)
    self._options = options
    self._has_heartbeats = False
    self._last_beat = dict.fromkeys(STREAMS, frames.heartbeat_frame(0))
    self._payload_at = 0.0  # When the last frame of a payload arrived.
    # This is infinite while the stream is not being read.
    self._silent_since = dict.fromkeys(STREAMS, math.inf)

  def begin_heartbeats(self, stream: str, their_keepalive_s: float) -> None:
    """Starts to send and to expect heartbeats, if the peer has asked for them.

    gRPC's own pings would wait behind the payloads that a slow link has buffered.
    """
    if their_keepalive_s:
      self._has_heartbeats = True
      self._silent_since[stream] = time.monotonic()
      received = self.bytes_in
      self.outboxes[stream].beat(
        their_keepalive_s / 2, lambda: frames.heartbeat_frame(received[BULK])
      )

  def _is_silent(self) -> bool:
    if not self._has_heartbeats:
      return False
    # A tunnel may queue the control stream behind a payload.
    since = max(self._silent_since[CONTROL], self._payload_at)
    if self._amid_since[BULK] is None:  # Otherwise, `deadline_s` applies.
      since = min(since, self._silent_since[BULK])
    return time.monotonic() - since > 2 * self._options.keepalive_s

  def send(
    self, message: m.Message, payload: base.Payload | None, priority: int
  ) -> bool:
    if payload is None:
      frame = frames.control_frame(message)
      return self.outboxes[CONTROL].put(iter((frame,)), len(frame), 0)
    if payload.nbytes > self._options.payload_bytes_max:
      return False
    outbox = self.outboxes[BULK]
    chunk_bytes = self._options.chunk_bytes
    if isinstance(message, m.Broadcast):
      self._broadcasts[message.fragment] = message
      pieces = _BROADCASTS.bulk_frames(message, payload, chunk_bytes, priority)
    else:
      number = outbox.next_number()
      pieces = frames.bulk_frames(number, message, payload, chunk_bytes)
    pieces = self.meter.sending(message, pieces)
    key = base.identity(message)
    return outbox.put(pieces, payload.nbytes, priority, key)

  def undelivered(self) -> list[m.Broadcast]:
    """Returns the broadcasts that were accepted and are not acknowledged."""
    return [
      message
      for message in list(self._broadcasts.values())
      if self.outboxes[BULK].is_undelivered(base.identity(message))
    ]

  def read(
    self,
    stream: str,
    frame: bytes,
    parser: frames.Parser,
    inbox: base.Inbox,
  ) -> None:
    """Take one frame. Raises FrameError."""
    self._silent_since[stream] = math.inf
    if not frames.is_heartbeat(frame):
      self._read(stream, frame, parser, inbox)
      if stream == BULK:
        self._payload_at = time.monotonic()
    else:
      self._on_heartbeat(stream, frame)
    if not parser.is_ended:
      self._silent_since[stream] = time.monotonic()

  def _on_heartbeat(self, stream: str, frame: bytes) -> None:
    self.outboxes[BULK].acknowledge(frames.acknowledged(frame))
    if frame != self._last_beat[stream]:
      self._last_beat[stream] = frame
      for outbox in self.outboxes.values():
        outbox.note_progress()

  def _read(
    self, stream: str, frame: bytes, parser: frames.Parser, inbox: base.Inbox
  ) -> None:
    self.heard_at = time.monotonic()
    self._amid_since[stream] = None
    delivery = parser.feed(frame)
    if stream == BULK:
      self.meter.receiving = parser.arriving
    if not parser.is_ended:
      self.bytes_in[stream] += len(frame)
    if delivery is not None:
      payload = delivery.payload
      nbytes = len(frame) if payload is None else payload.nbytes
      inbox.put_message(delivery, nbytes, lambda: self.gone)
      self.heard_at = time.monotonic()
    if parser.is_amid:
      self._amid_since[stream] = time.monotonic()

  @property
  def over(self) -> bool:
    """Nothing more comes."""
    return self.failed or len(self.ended) == len(STREAMS)

  @property
  def is_busy(self) -> bool:
    """Whether fragments are waiting to be sent."""
    return self.outboxes[BULK].stalled_s() > 0

  def trouble(self) -> str:
    """Why this connection should be given up now, or ''."""
    if self._is_silent():
      return 'connection lost: no heartbeat'
    limit_s = self._options.deadline_s
    if max(x.stalled_s() for x in self.outboxes.values()) > limit_s:
      return 'does not take what is sent'
    for since in self._amid_since.values():
      if since is not None and time.monotonic() - since > limit_s:
        return 'does not go on with a message'
    half = self.ended and len(self.ended) < len(STREAMS)
    if half and time.monotonic() - self.heard_at > limit_s:
      return 'only half a connection is left'
    return ''

  def end(self) -> None:
    """Close after what is queued."""
    for outbox in self.outboxes.values():
      outbox.end(frames.end_frame())

  def close(self) -> None:
    """Close at once."""
    for outbox in self.outboxes.values():
      outbox.close()

  def traffic(self) -> base.Traffic:
    return base.Traffic(
      sum(self.bytes_in.values()),
      sum(x.bytes_out for x in self.outboxes.values()),
      self.bytes_in[BULK],
      self.outboxes[BULK].bytes_out,
    )


def start(name: str, target: object, *args: object) -> threading.Thread:
  """A thread that does not keep the process from ending."""
  thread = threading.Thread(
    target=target,  # type: ignore[arg-type]
    args=args,
    name=name,
    daemon=True,
  )
  thread.start()
  return thread
