"""Decides how long an island that a user has started may go without progress.

Only a training step has a known duration, so only a step is held to `freeze_s`. The
first steps, a batch and an evaluation get `start_timeout_s`. Compiling, waiting for
the syncer or for other islands, and the last save may take any time.

A healthy step can be much longer than all before it, and is then just as long after a
restart. So each stall doubles the limits.
"""

import time
import weakref

from diloco_jax.config.schema import RestartOptions
from diloco_jax.data.feed import Feed
from diloco_jax.island.hook import Island
from diloco_jax.island.inflight import ahead_max
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.settings import LEASE_STEPS
from diloco_jax.runtimes.processes import restarting

_DOUBLINGS_MAX = 4


class Watchdog:
  """Follows the training thread from another thread."""

  def __init__(self, stall_count: int = 0) -> None:
    """Takes the number of this island's earlier stalls."""
    self._patience = 2.0 ** min(stall_count, _DOUBLINGS_MAX)
    # Strong references would keep an ended incarnation on the devices.
    self._watched: tuple[weakref.ref[Island], weakref.ref[Feed]] | None = None
    self._progress_at = time.monotonic()
    self._step_began_at = self._checked_at = self._progress_at
    self._longest_step_s = 0.0

  def watch(self, island: Island, batches: Feed) -> None:
    """Is called when an incarnation begins to train."""
    self.on_progress()
    self._longest_step_s = 0.0
    self._watched = weakref.ref(island), weakref.ref(batches)

  def on_progress(self) -> None:
    self._progress_at = self._step_began_at = time.monotonic()

  def _training(self) -> tuple[Island, Feed] | None:
    """Returns the island and its batches, unless it is starting or leaving."""
    if self._watched is None:
      return None
    island, batches = self._watched[0](), self._watched[1]()
    if island is None or batches is None or island.should_stop:
      return None
    return island, batches

  @property
  def may_need_tokens(self) -> bool:
    """Whether the island is reading a batch or evaluating."""
    if (training := self._training()) is None:
      return False
    island, batches = training
    return batches.is_waiting or island.state == m.EVALUATING

  def _discount_suspension(self, now: float) -> None:
    gap_s, self._checked_at = now - self._checked_at, now
    if gap_s > restarting.PAUSE_S:
      self._progress_at = min(now, self._progress_at + gap_s)
      self._step_began_at = min(now, self._step_began_at + gap_s)

  def time_left_s(self, options: RestartOptions, *, is_outage: bool) -> float:
    """Returns the seconds after which the island counts as stalled.

    Call it several times a second. A longer gap means that the whole process was
    suspended, so the step had no chance to finish.
    """
    now = time.monotonic()
    self._discount_suspension(now)
    training = self._training()
    if (
      training is None
      or training[0].state in (m.WAITING, m.IDLE)
      # That state is only the one which shard 0 of the syncer is told.
      or (training[0].is_waiting and training[0].state != m.EVALUATING)
      or (is_outage and self.may_need_tokens)
    ):
      self.on_progress()
      return options.start_timeout_s
    island, batches = training
    self._longest_step_s = max(self._longest_step_s, island.step_time_s)
    is_stepping = island.state == m.TRAINING and not batches.is_waiting
    steps_s = (LEASE_STEPS + ahead_max()) * self._longest_step_s
    if is_stepping and steps_s:
      limit_s = self._patience * max(options.freeze_s, steps_s)
      return self._step_began_at + limit_s - now
    self._step_began_at = now
    limit_s = self._patience * max(options.start_timeout_s, steps_s)
    return self._progress_at + limit_s - now
