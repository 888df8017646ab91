"""The thread that feeds messages and timers to an island's state machine.

The training thread and the driver's threads feed their own events. The loop handles
one event at a time, and the thread that has fed it performs its actions. This thread
keeps the heartbeat going while a step or the user's code blocks the training thread.
"""

from collections.abc import Callable
import math
import threading
import time

from diloco_jax.host.clock import Clock
from diloco_jax.host.loop import Loop
from diloco_jax.island.timeouts import GOODBYE_S
from diloco_jax.protocol import actions as a
from diloco_jax.protocol import shard_router as machine
from diloco_jax.transport import base as transport

WAIT_S = 0.05  # A waiting boundary is repeated this often, or after any event.


class EventThread:
  """Runs an island's loop of events.

  Attributes:
    left_early: Whether it has said goodbye during a step, before any checkpoint.
  """

  def __init__(
    self,
    loop: Loop[machine.State],
    clock: Clock,
    should_leave: Callable[[], str],
    between_events: Callable[[], None],
  ) -> None:
    """The thread calls both functions at least once for each heartbeat."""
    self.left_early = False
    self._loop = loop
    self._clock = clock
    self._changed = threading.Condition()
    self._thread = threading.Thread(
      target=self._run,
      args=(should_leave, between_events),
      name='island',
      daemon=True,
    )

  @property
  def is_started(self) -> bool:
    return self._thread.ident is not None

  def start(self) -> None:
    self._thread.start()
    self.feed(a.PeerFound(self._clock.now(), transport.SYNCER))

  def feed(self, event: a.Event) -> None:
    """Handles an event on the calling thread, and ends any `wait`."""
    self._loop.feed(event)
    self._wake()

  def wait(self) -> None:
    """Returns after the next event, or a short while."""
    with self._changed:
      self._changed.wait(WAIT_S)

  def say_goodbye(self, reason: str) -> None:
    """Tells the syncer that the island leaves, which stops the state machine."""
    if not self._loop.stopped.is_set():
      self._loop.feed(a.StopRequested(self._clock.now(), reason))

  def close(self) -> None:
    self.say_goodbye('finished' if self._loop.state.finished else 'closed')
    if self._thread.is_alive():
      self._thread.join(10.0)
    self.left_early = False

  def raise_if_failed(self) -> None:
    if self._loop.failure is not None:
      raise RuntimeError('the exchange failed') from self._loop.failure

  def _wake(self) -> None:
    with self._changed:
      self._changed.notify_all()

  def _run(
    self, should_leave: Callable[[], str], between_events: Callable[[], None]
  ) -> None:
    leave_at = math.inf
    while not self._loop.stopped.is_set():
      self._loop.once()
      between_events()
      if reason := should_leave():
        leave_at = min(leave_at, time.monotonic() + GOODBYE_S)
        if time.monotonic() >= leave_at and not self._loop.stopped.is_set():
          self.left_early = True
          self.say_goodbye(reason)
      self._wake()
