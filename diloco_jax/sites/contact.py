"""Decides when a participant stops waiting for its syncer.

The rule is the same in every phase. A participant waits until the run has ended, its
invitation is revoked, or it has had no contact for `wait_s`. A thread checks that on a
connection of its own, because the training thread may be compiling or blocked.
"""

from collections.abc import Callable
import threading
import time

from diloco_jax.protocol import messages as m
from diloco_jax.sites import run_end
from diloco_jax.transport import base as transport

ENDED = 'finished'
REVOKED = 'revoked'
EXPIRED = 'no contact with the syncer'
_POLL_S = 0.2


class Contact:
  """Follows the connection to a syncer.

  Attributes:
    lost_at: Since when there is no contact, on the monotonic clock, or None.
    has_ended: Whether the syncer has announced the end of the run.
    refusal: Why the syncer refuses the credential, or ''.
    trouble: Why there was no connection, when that was last known.
  """

  def __init__(
    self,
    endpoint: transport.Endpoint,
    island: int,
    wait_s: float,
    lost_at: float | None = None,
    on_poll: Callable[[], None] = lambda: None,
  ) -> None:
    """Takes an endpoint, which it will close.

    Args:
      endpoint: A new connection to the syncer of shard 0.
      island: The participant's index, or -1.
      wait_s: The longest time without contact.
      lost_at: When the process that this one replaces lost contact, if it did.
      on_poll: Is called by the thread several times a second.
    """
    self.lost_at: float | None = lost_at or time.monotonic()
    self.has_ended = False
    self.refusal = ''
    self.trouble = ''
    self._endpoint = endpoint
    self._island = island
    self._wait_s = wait_s
    self._on_poll = on_poll
    self._has_expired = False
    self._is_closing = threading.Event()
    self._thread = threading.Thread(
      target=self._follow, name='contact', daemon=True
    )

  def start(self) -> None:
    self._thread.start()

  @property
  def reason(self) -> str:
    """Why no syncer will have a use for this process, or ''. It is final."""
    if self._has_expired:
      return EXPIRED
    if self.has_ended:
      return ENDED
    return REVOKED if self.refusal else ''

  def _follow(self) -> None:
    while not self._is_closing.is_set():
      for item in self._endpoint.receive(_POLL_S):
        self._on_receive(item)
      if self.lost_at is not None and not self.reason:
        self.trouble = self._endpoint.trouble or self.trouble
        self._has_expired = time.monotonic() - self.lost_at > self._wait_s
      self._on_poll()

  def _on_receive(self, item: transport.Incoming) -> None:
    match item:
      case transport.PeerUp(peer):
        self.lost_at = None
        self._endpoint.send(peer, run_end.subscription(self._island))
      case transport.PeerDown():
        self.lost_at = time.monotonic()
      case transport.TokenRefused():
        self.refusal = self._endpoint.trouble
      case transport.Delivery(message=m.Finished()):
        self.has_ended = True

  def close(self, *, may_restart: bool) -> None:
    """Ends the thread and the connection.

    Args:
      may_restart: Whether a syncer whose run ends should wait for a successor.
    """
    self._is_closing.set()
    self._endpoint.wake()
    self._thread.join()
    if not may_restart:
      self._endpoint.send(transport.SYNCER, run_end.cancellation())
    self._endpoint.close()


class Interruptible(transport.Wrapper):
  """An endpoint for requests, whose answers are not awaited in vain."""

  def __init__(
    self, inner: transport.Endpoint, should_stop: Callable[[], bool]
  ) -> None:
    super().__init__(inner)
    self._should_stop = should_stop

  def receive(self, timeout_s: float | None) -> list[transport.Incoming]:
    """Raises InterruptedError once `should_stop` returns True."""
    if self._should_stop():
      raise InterruptedError('The syncer has not answered.')
    return super().receive(timeout_s)
