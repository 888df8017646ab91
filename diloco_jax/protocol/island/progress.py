"""An island's estimate of the run's progress (rule 17)."""

from diloco_jax.protocol import messages as m
from diloco_jax.protocol.island.turn import Turn


def on_start(turn: Turn, progress: m.Progress, holds: bool = False) -> None:
  """Assumes equal islands until the syncer has measured them."""
  state, steps = turn.state, turn.settings.steps
  if turn.settings.epochs and progress.fraction:
    steps = max(1, round(progress.step / progress.fraction))
  pace = m.Pace(
    island=state.island,
    incarnation=state.incarnation,
    syncer_incarnation=state.syncer_incarnation,
    step=state.boundary,
    progress=progress,
    per_step=m.Progress(1.0, 1 / steps),
    steps=steps,
    epochs=turn.settings.epochs,
    holds=holds,
  )
  turn.set(pace=pace, progress=progress)


def on_pace(turn: Turn, pace: m.Pace) -> None:
  old = turn.state.pace
  if turn.settings.shares_budget:  # From now on, the syncer ends the run.
    turn.set(stop_step=-1)
    old = old or pace
  if old is None or pace.step < old.step:
    return
  if (
    turn.state.rolled_back
    or pace.steps > old.steps
    or (pace.epochs and pace.steps != old.steps)
  ):
    turn.set(progress=pace.progress, rolled_back=False)
  turn.set(pace=pace)


def advance(turn: Turn) -> m.Progress | None:
  """Extrapolates the last update to this boundary, without ever going back."""
  state, pace = turn.state, turn.state.pace
  if pace is None:
    return None
  steps = state.boundary - pace.step
  estimate = m.Progress(
    pace.progress.step + steps * pace.per_step.step,
    pace.progress.fraction + steps * pace.per_step.fraction,
  )
  turn.set(progress=state.progress.at_least(estimate))
  return turn.state.progress
