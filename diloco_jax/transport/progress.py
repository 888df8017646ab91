"""Reports which payloads are partly transferred and still moving."""

from collections.abc import Callable, Iterator
import math

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m

EVERY_S = 1.0  # The interval between two reports to the syncer.


class Poller:
  """Turns the progress of an endpoint into events, at a bounded rate."""

  def __init__(self, endpoint: object):
    # Only an endpoint whose transfers take time has these methods.
    self._moving: Callable[[], list[tuple[str, m.Message]]] = getattr(
      endpoint, 'moving', list
    )
    self._undelivered: Callable[[], list[tuple[str, m.Broadcast]]] = getattr(
      endpoint, 'undelivered', list
    )
    self._due_at = -math.inf

  def events(self, now: float) -> list[a.Event]:
    if now < self._due_at:
      return []
    self._due_at = now + EVERY_S
    events: list[a.Event] = [a.Transferring(now, *x) for x in self._moving()]
    if broadcasts := self._undelivered():
      events.append(a.Undelivered(now, tuple(broadcasts)))
    return events


class Meter:
  """The transfers of one connection. Each stream's thread writes one field."""

  def __init__(self) -> None:
    self.receiving: m.Message | None = None
    self._sending: m.Message | None = None

  def sending(
    self, message: m.Message, frames: Iterator[bytes]
  ) -> Iterator[bytes]:
    """Yields the frames of a message, and notes each that the stream takes."""
    for frame in frames:
      self._sending = message
      yield frame
    self._sending = None

  def take(self) -> list[m.Message]:
    """Returns the messages that have advanced since the previous call."""
    messages = (self.receiving, self._sending)
    self.receiving = self._sending = None
    return [x for x in messages if x is not None]
