"""The framework's own training loop; it uses the public hook like any other."""

from collections.abc import Callable, Iterator
import itertools
import time
from typing import Any

from diloco_jax.data.feed import Feed
from diloco_jax.island.follower import Follower
from diloco_jax.island.hook import Island
from diloco_jax.pytrees import PyTree
from diloco_jax.training import validation
from diloco_jax.training.train_state import TrainState
from diloco_jax.training.train_step import TrainStep


class Rhythm:
  """Steps that take at least `floor_s` each.

  It stands for an accelerator on a machine where the islands' work would slow
  each other. Steps begin at `phase_s` after a multiple of the floor by the
  wall clock, so that islands with phases of their own take turns on a shared
  core instead of meeting on it. Without a floor a `speed` below 1 makes every
  step 1 / speed times as long.
  """

  def __init__(self, floor_s: float, phase_s: float, speed: float = 1.0):
    self._floor_s = floor_s
    self._slowness = 1 / speed - 1
    if floor_s > 0:
      time.sleep((phase_s - time.time()) % floor_s)
    self._due = time.monotonic() + floor_s

  def finish(self, loss: Any) -> None:
    """Wait for the end of a step.

    An accelerator would compute it beside the host's work, not on its core.
    """
    if self._floor_s > 0 or self._slowness > 0:
      loss.block_until_ready()

  def keep(self) -> None:
    """Wait until the next step may begin."""
    if self._floor_s <= 0:
      if self._slowness > 0:
        time.sleep(self._slowness * (time.monotonic() - self._due))
        self._due = time.monotonic()
      return
    left = self._due - time.monotonic()
    if left > 0:
      time.sleep(left)
    else:
      # A step that took longer moves the rhythm; it is not caught up with.
      self._due -= left
    self._due += self._floor_s


def steps(
  island: Island | Follower,
  step: TrainStep,
  state: TrainState,
  batches: Feed,
  *,
  tokens: Callable[[PyTree], int],
  rhythm: Rhythm,
  enough: int | None = None,
) -> Iterator[TrainState]:
  """Trains a joined island until the run is over, and yields after each step.

  If `enough` is given, the batches may end after so many, and the island then waits
  for the others.
  """
  endless, counts = validation.endless(batches), itertools.count()

  def take(index: int) -> tuple[int, Any] | None:
    may_end = enough is not None and next(counts) >= enough
    batch = next(batches, None) if may_end else next(endless)
    return None if batch is None else (tokens(batch), step.place(batch, index))

  params = island.params
  if island.turns_to is not None:
    batches.turn_to(island.turns_to.lane, island.turns_to.begin)
  following = take(state.step)
  while not island.should_stop:
    if following is None:
      island.wait_for_end(state.as_extra())
      yield state
      return
    count, batch = following
    state = state._replace(progress=island.run_progress)
    params, state, loss, metrics = step(params, state, batch)
    following = take(state.step)  # while the device computes
    rhythm.finish(loss)
    params = island.step(
      params,
      tokens=count,
      loss=loss,
      extra=state.as_extra(),
      metrics=metrics,
    )
    yield state
    if island.turns_to is not None:
      batches.turn_to(island.turns_to.lane, island.turns_to.begin)
      following = take(state.step)
    rhythm.keep()
