"""How the island of a data-parallel run continues from its checkpoint (rule 10).

Its merges only publish its parameters, so it keeps those of its checkpoint whatever
the syncer holds. If the syncer's model is newer, the island first *repeats* the steps
in between without sending them, which rebuilds its optimizer state.
"""

import dataclasses

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.island import adoption
from diloco_jax.protocol.island import progress
from diloco_jax.protocol.island.turn import Turn


def on_first_start(turn: Turn, start: m.Start) -> m.Start:
  """Returns the start at the step of the island's own parameters."""
  state = turn.state
  saved_step = state.saved_global_step - turn.settings.first_step
  published = state.boundary + start.merged_steps - saved_step
  if state.keeps_parameters and published >= state.boundary:
    turn.set(step_offset=state.boundary - saved_step, repeat_until=published)
    turn.fragment(0, step0=state.boundary, tokens0=state.tokens)
  elif state.keeps_parameters and published == turn.held[0].step0:
    turn.set(step_offset=state.boundary - saved_step)
  elif state.keeps_parameters:  # The run has gone back behind its anchor.
    turn.set(keeps_parameters=False)
    adoption.go_back(turn)
  turn.set(published=start.merged_steps)
  state = turn.state
  return dataclasses.replace(
    start,
    global_step=turn.settings.first_step + state.boundary - state.step_offset,
    # A merge, or the end of the run, may be due before the first step.
    idle=start.idle or state.keeps_parameters,
  )


def _has_spent_its_tokens(turn: Turn) -> bool:
  """Returns whether publishing now would complete the token budget."""
  held = turn.held[0]
  has_new_steps = held.capture is None and held.step0 < turn.state.boundary
  budget = turn.settings.token_budget
  return has_new_steps and 0 < budget <= progress.run_tokens(turn)


def on_boundary(turn: Turn) -> list[a.AdoptOrder]:
  """Takes the published parameters once their steps have been repeated."""
  state = turn.state
  if state.repeat_until < 0:
    is_due = state.due < state.boundary or _has_spent_its_tokens(turn)
    turn.set(due=state.boundary if is_due else state.due)
    return []
  if state.boundary >= state.repeat_until or state.is_at_end:
    turn.set(repeat_until=-1, due=state.boundary + turn.settings.stride)
    return [adoption.discard_steps(turn, 0)]
  if state.boundary < state.due:
    return []
  turn.set(due=state.boundary + turn.settings.stride)
  return [a.AdoptOrder(0, m.NO_VERSION)]
