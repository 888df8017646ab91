"""Copies an island's state at a step boundary, for a checkpoint or for a newcomer.

The training thread makes each copy before the next step donates the arrays, so all of
its parts belong to one step. Other threads then write or send it.
"""

from collections.abc import Callable
import logging
import threading

from diloco_jax.host.clock import Clock
from diloco_jax.island.driver import IslandDriver
from diloco_jax.island.exchange.owner import Exchange
from diloco_jax.island.inner_state import InnerState
from diloco_jax.island.timeouts import LAST_SAVE_S
from diloco_jax.protocol import actions as a
from diloco_jax.protocol.island import state as i
from diloco_jax.pytrees import PyTree


class StateCopies:
  """Starts the checkpoints and the transfers that the state machine asks for."""

  def __init__(
    self,
    inner: InnerState,
    exchange: Exchange,
    driver: IslandDriver,
    clock: Clock,
  ) -> None:
    self._inner = inner
    self._exchange = exchange
    self._driver = driver
    self._clock = clock
    self._owed: a.StepPlan | None = (
      None  # The plan that asks for a newcomer's state.
    )

  def give_if_due(self, plan: a.StepPlan) -> None:
    """Sends a newcomer the inner state, at the first boundary with memory for it."""
    # In the protocol, to donate is to send a peer the inner state.
    self._owed = plan if plan.donate else self._owed
    if self._owed and self._inner.can_copy(waits=plan.wait or plan.stop):
      select = self._inner.essential if self._owed.without_moments else dict
      self._owed = None
      copied = self._inner.copied()
      self._driver.give_inner_state(plan.step, lambda: select(copied()))

  def save(self, number: int, position: i.Checkpoint, params: PyTree) -> None:
    """Starts a periodic checkpoint, and tells the state machine when it is over."""

    def then(ok: bool) -> None:
      self._driver.feed(a.CheckpointSaved(self._clock.now(), number, ok))

    self._start(position, params, then, is_periodic=True)

  def save_last(self, position: i.Checkpoint, params: PyTree) -> None:
    """Writes the checkpoint of an island that leaves, however long that takes."""
    written = threading.Event()
    self._start(position, params, lambda ok: written.set(), is_periodic=False)
    while not written.wait(LAST_SAVE_S):
      logging.warning('the last checkpoint is still being written')

  def _start(
    self,
    position: i.Checkpoint,
    params: PyTree,
    then: Callable[[bool], None],
    *,
    is_periodic: bool,
  ) -> None:
    anchors: PyTree = self._exchange.anchors
    self._inner.save(
      position,
      params,
      anchors,
      then,
      is_periodic=is_periodic,
      memory=self._exchange.saved_memory(),
    )
