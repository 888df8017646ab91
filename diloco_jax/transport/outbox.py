"""What waits to be sent on one stream to one peer."""

from collections.abc import Callable, Hashable, Iterator
import heapq
import itertools
import threading
import time


class Outbox:
  """Frames in the order of priority, then of arrival; bounded.

  Iterating hands out frames and waits for more; it ends when the outbox is
  closed. Between two chunks of a message one of a higher priority may pass.
  """

  def __init__(self, queue_max: int, bytes_max: int):
    self._queue_max = queue_max
    self._bytes_max = bytes_max
    self._heap: list[tuple[int, int, Iterator[bytes], int, Hashable]] = []
    self._keys: set[Hashable] = set()  # of what is queued
    self._numbers = itertools.count(1)
    self._changed = threading.Condition()
    self._queued_bytes = 0
    self._ending = False  # after what is queued
    self._last = b''  # after all else
    self._closed = False
    self._moved_at = time.monotonic()
    self.bytes_out = 0
    self._heartbeat: Callable[[], bytes] = bytes
    self._beat_every_s: float | None = None
    self._beat_at = 0.0
    # The value of `bytes_out` after each message that has been sent, but that
    # no heartbeat has acknowledged. Only the newest `queue_max` are kept.
    self._unacknowledged: dict[Hashable, int] = {}

  def beat(self, every_s: float, heartbeat: Callable[[], bytes]) -> None:
    """Puts a heartbeat between the frames at this interval. It is not counted."""
    with self._changed:
      self._heartbeat = heartbeat
      self._beat_every_s = every_s
      self._beat_at = time.monotonic()
      self._changed.notify_all()

  def _until_heartbeat_s(self) -> float | None:
    if self._beat_every_s is None:
      return None
    return max(0.0, self._beat_at + self._beat_every_s - time.monotonic())

  def note_progress(self) -> None:
    """Notes that earlier frames, which are buffered on the way, still arrive."""
    with self._changed:
      self._moved_at = time.monotonic()

  def acknowledge(self, received: int) -> None:
    """Notes how many bytes the peer has received, modulo 2**32."""
    with self._changed:
      sent = self.bytes_out
      total = sent - (sent - received) % (1 << 32)
      self._unacknowledged = {
        key: end for key, end in self._unacknowledged.items() if end > total
      }

  def is_undelivered(self, key: Hashable) -> bool:
    """Returns whether a message is queued, or may be buffered on its way."""
    with self._changed:
      return key in self._keys or key in self._unacknowledged

  def next_number(self) -> int:
    """A number for a message, of which chunks will speak."""
    return next(self._numbers) & 0x7FFFFFFF  # The others are `fanout`'s.

  def put(
    self,
    frames: Iterator[bytes],
    nbytes: int,
    priority: int,
    key: Hashable = None,
  ) -> bool:
    """Queue a message; False where a bound is reached or it is closed.

    One with the key of another that is not sent whole yet is left out: who
    repeats something must not fill a slow link with it.
    """
    with self._changed:
      if key is not None and key in self._keys and not self._closed:
        return True
      full = (
        len(self._heap) >= self._queue_max
        or self._queued_bytes + nbytes > self._bytes_max
      )
      if full or self._ending or self._closed:
        return False
      if not self._heap:
        self._moved_at = time.monotonic()
      order = next(self._numbers)
      heapq.heappush(self._heap, (priority, order, frames, nbytes, key))
      self._keys.add(key)
      self._queued_bytes += nbytes
      self._changed.notify_all()
      return True

  def __iter__(self) -> Iterator[bytes]:
    return self

  def __next__(self) -> bytes:
    while True:
      with self._changed:
        while not self._ending and not self._closed:
          wait_s = self._until_heartbeat_s()
          if wait_s == 0:
            self._beat_at = time.monotonic()
            return self._heartbeat()
          if self._heap:
            break
          self._changed.wait(wait_s)
        if self._last and not self._heap and not self._closed:
          last, self._last = self._last, b''
          return last
        if self._closed or not self._heap:
          self._closed = True
          self._changed.notify_all()
          raise StopIteration
        _, order, frames, nbytes, key = self._heap[0]
        self._moved_at = time.monotonic()
      # Making a frame copies and checks its bytes; not under the lock.
      frame = next(frames, None)
      if frame is not None:
        self.bytes_out += len(frame)
        return frame
      with self._changed:
        self._queued_bytes -= nbytes
        self._keys.discard(key)
        if key is not None and self._beat_every_s is not None:
          self._unacknowledged[key] = self.bytes_out
        if len(self._unacknowledged) > self._queue_max:
          del self._unacknowledged[next(iter(self._unacknowledged))]
        if self._heap and self._heap[0][1] == order:
          heapq.heappop(self._heap)
        else:  # passed by one of a higher priority, or closed meanwhile
          self._heap = [x for x in self._heap if x[1] != order]
          heapq.heapify(self._heap)

  def stalled_s(self) -> float:
    """How long nothing has moved although something waits."""
    with self._changed:
      if not self._heap or self._closed:
        return 0.0
      return time.monotonic() - self._moved_at

  def end(self, last: bytes = b'') -> None:
    """Close after what is queued, and a last frame, which is not counted."""
    with self._changed:
      if not self._ending:
        self._ending = True
        self._last = last
      self._changed.notify_all()

  def close(self) -> None:
    """Close at once; what is queued is dropped."""
    with self._changed:
      self._closed = True
      self._heap.clear()
      self._changed.notify_all()
