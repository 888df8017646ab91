"""The framework's own training loop; it uses the public hook like any other."""

from collections.abc import Callable, Iterator
import itertools
from typing import Any

from diloco_jax.data.feed import Feed
from diloco_jax.island.follower import Follower
from diloco_jax.island.hook import Island
from diloco_jax.pytrees import PyTree
from diloco_jax.training import validation
from diloco_jax.training.train_state import TrainState
from diloco_jax.training.train_step import TrainStep


def steps(
  island: Island | Follower,
  step: TrainStep,
  state: TrainState,
  batches: Feed,
  *,
  tokens: Callable[[PyTree], int],
  enough: int | None = None,
) -> Iterator[TrainState]:
  """Trains a joined island until the run is over, and yields after each step.

  If `enough` is given, the batches may end after so many, and the island then waits
  for the others. They raise InterruptedError if the island is about to leave, which
  ends them too, so that it can still save its last step.
  """
  endless, counts = validation.endless(batches), itertools.count()
  is_interrupted = False

  def take(index: int) -> tuple[int, Any] | None:
    nonlocal is_interrupted
    may_end = enough is not None and next(counts) >= enough
    batch = None
    try:
      if not is_interrupted:
        batch = next(batches, None) if may_end else next(endless)
    except InterruptedError:
      is_interrupted = True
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
