"""An island's estimate of the run's progress (rule 17).

An island extrapolates the syncer's last `Pace`. Without one, it counts its own steps,
and estimates the share of a token budget from the version that it has adopted. In lock
step, that estimate does not depend on the timing of messages.
"""

import dataclasses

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


def begin_estimate(turn: Turn, start: m.Start) -> m.Start:
  """Returns a start with the island's own estimate of the progress."""
  turn.set(
    global_offset=start.global_step - turn.state.boundary,
    anchor_tokens=start.tokens,
  )
  return dataclasses.replace(start, progress=advance(turn))


def run_tokens(turn: Turn) -> int:
  """Returns the run's tokens, if all islands have as many unmerged ones as this."""
  state = turn.state
  repeats_left = state.repeat_until - state.boundary
  if repeats_left > 0:  # The anchor is ahead; see `data_parallel`.
    step_tokens = state.tokens // max(1, state.boundary)
    return state.anchor_tokens - repeats_left * step_tokens
  unmerged = state.tokens - turn.held[0].tokens0
  return state.anchor_tokens + turn.settings.islands * unmerged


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
  """Returns the progress at this boundary, without ever going back."""
  state, settings = turn.state, turn.settings
  if pace := state.pace:
    steps = state.boundary - pace.step
    estimate = m.Progress(
      pace.progress.step + steps * pace.per_step.step,
      pace.progress.fraction + steps * pace.per_step.fraction,
    )
  elif state.global_offset is not None:
    step = state.boundary + state.global_offset
    token_share = run_tokens(turn) / settings.token_budget
    estimate = m.Progress(step, max(step / settings.steps, token_share))
  else:
    return None
  turn.set(progress=state.progress.at_least(estimate))
  return turn.state.progress
