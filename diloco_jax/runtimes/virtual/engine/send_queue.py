"""A simulated bulk stream that queues payloads as the gRPC transport does."""

from collections.abc import Callable
import dataclasses
import functools

from diloco_jax.protocol import messages as m
from diloco_jax.runtimes.virtual.engine.kernel import Kernel
from diloco_jax.runtimes.virtual.engine.shared_link import SharedLink
from diloco_jax.transport import base as transport
from diloco_jax.transport import progress


@dataclasses.dataclass
class Payload:
  """A queued message. Sizes count float32 values."""

  message: m.Message
  size: float
  priority: int
  on_sent: Callable[[], None]
  sent: float = 0.0


class SendQueue:
  """One direction of one connection.

  Payloads go out by priority and then in order. A repetition of a queued
  message is left out, and so is a payload that exceeds the queue's capacity.
  """

  def __init__(
    self,
    kernel: Kernel,
    *,
    bandwidth: float,
    capacity: float,
    is_cut: Callable[[], bool],
    on_progress: Callable[[m.Message], None],
    shared: SharedLink | None = None,
  ):
    """Creates an empty queue.

    Args:
      kernel: The simulation's clock.
      bandwidth: Float32 values per second.
      capacity: The most float32 values in the queue, or 0 for no limit.
      is_cut: Returns whether the link carries nothing at the moment.
      on_progress: Called regularly with a message that is partly sent.
      shared: The syncer's link, if it has a limit.
    """
    self._kernel = kernel
    self._bandwidth = bandwidth
    self._capacity = capacity or float('inf')
    self._is_cut = is_cut
    self._shared = shared
    self._on_progress = on_progress
    self._queue: list[Payload] = []

  def put(self, payload: Payload) -> None:
    key = transport.identity(payload.message)
    if any(transport.identity(x.message) == key for x in self._queue):
      return
    if payload.size + sum(x.size for x in self._queue) > self._capacity:
      return
    self._queue.append(payload)
    if len(self._queue) == 1:
      self._send_next()

  def close(self) -> None:
    """Drops whatever is not sent yet."""
    self._queue.clear()

  def _send_next(self) -> None:
    payload = min(self._queue, key=lambda x: x.priority)
    rate = self._bandwidth
    if self._shared is not None:
      rate = min(rate, self._shared.least_rate())
    left = payload.size - payload.sent
    size = min(left, progress.EVERY_S * rate)
    advance = functools.partial(self._advance, payload, size, size == left)
    if self._shared is None:
      self._kernel.after(size / rate, advance)
    else:
      self._shared.send(size, self._bandwidth, advance)

  def _advance(self, payload: Payload, size: float, is_last: bool) -> None:
    if not self._queue:
      return
    if self._is_cut():
      self._kernel.after(
        progress.EVERY_S, lambda: self._advance(payload, size, is_last)
      )
      return
    if is_last:
      self._queue = [x for x in self._queue if x is not payload]
    else:
      payload.sent += size
    if self._queue:
      self._send_next()
    if is_last:
      payload.on_sent()
    else:
      self._on_progress(payload.message)
