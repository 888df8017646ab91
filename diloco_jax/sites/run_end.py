"""Tells participants that their run has ended, whatever they are doing.

An island hears of the end through the protocol only once it has joined. So its
process also subscribes to the end, on a connection of its own.
"""

from collections.abc import Callable
import time

from diloco_jax.protocol import messages as m
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer import tape_reader
from diloco_jax.telemetry import logs
from diloco_jax.transport import base as transport

RESTART_S = 60.0  # How long after its crash an island is expected back.
_KEY = 'run_end'
_NAME_MAX = 20
_POLL_S = 0.2


def subscription(island: int) -> m.AskConfig:
  """Returns the request that is answered with `Finished` at the run's end."""
  return m.AskConfig(m.PROTOCOL_VERSION, ((_KEY, str(island)),))


def cancellation() -> m.AskConfig:
  """Returns the last message of a subscriber that will not be restarted."""
  return m.AskConfig(m.PROTOCOL_VERSION, ((_KEY, ''),))


class Announcer(transport.Wrapper):
  """A syncer's endpoint that answers subscriptions."""

  def __init__(
    self,
    inner: transport.Endpoint,
    state: Callable[[], s.SyncerState | None],
    is_stopping: Callable[[], bool],
  ) -> None:
    """Wraps an endpoint.

    Args:
      inner: The endpoint.
      state: Returns the syncer's state, or None if it has none yet.
      is_stopping: Returns whether a signal has asked the syncer to stop.
    """
    super().__init__(inner)
    self._state = state
    self._is_stopping = is_stopping
    self._subscribers: dict[str, str] = {}  # The island of each peer.
    self._expected_until: dict[str, float] = {}  # By island.
    self._is_closed = False

  def receive(self, timeout_s: float | None) -> list[transport.Incoming]:
    items = super().receive(timeout_s)
    if self._subscribers and (ending := self._ending()):
      for peer in self._subscribers:
        self.send(peer, ending)
      self._subscribers.clear()
    return items

  def _ending(self) -> m.Finished | None:
    state = self._state()
    if state is None or state.is_preempted or not state.ending.params_digest:
      return None
    return m.Finished(state.ending.end_reason, state.global_step, ())

  def _on_receive(self, item: transport.Incoming) -> transport.Incoming | None:
    match item:
      case transport.Delivery(peer, m.AskConfig(given=((key, island),))) if (
        key == _KEY
      ):
        self._subscribers.pop(peer, None)
        if island := island[:_NAME_MAX]:
          self._subscribers[peer] = island
          self._expected_until.pop(island, None)
        return None
      case transport.PeerDown(peer) if peer in self._subscribers:
        island = self._subscribers.pop(peer)
        self._forget_overdue()
        if island not in self._subscribers.values():
          self._expected_until[island] = time.monotonic() + RESTART_S
    return item

  def _forget_overdue(self) -> None:
    now = time.monotonic()
    self._expected_until = {
      island: until
      for island, until in self._expected_until.items()
      if until > now
    }

  def _wait_for_restarts(self) -> None:
    self.receive(0.0)
    self._forget_overdue()
    if self._expected_until and not self._is_stopping():
      logs.tell(
        'waiting',
        f'waiting up to {RESTART_S:g} s for crashed islands to restart, so that'
        ' they learn that the run has ended',
      )
    while self._expected_until and not self._is_stopping():
      self.receive(_POLL_S)
      self._forget_overdue()

  def close(self) -> None:
    """Closes the endpoint, once islands that have just crashed know of the end."""
    ending = None if self._is_closed else self._ending()
    if ending and ending.reason in tape_reader.DONE:
      self._wait_for_restarts()
    self._is_closed = True
    self._inner.close()
