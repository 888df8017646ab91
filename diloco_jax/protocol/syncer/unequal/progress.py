"""Tells islands how far the run is, for their learning rates (rule 17)."""

from diloco_jax.protocol import messages as m
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.data import epochs
from diloco_jax.protocol.syncer.guard import deviation
from diloco_jax.protocol.syncer.turn import Turn
from diloco_jax.protocol.syncer.unequal import speeds

UPDATES = 4  # Per island and period.


def current(turn: Turn) -> m.Progress:
  """Returns the run's progress, which stands still while lost steps are redone."""
  state, settings = turn.state, turn.settings
  step = float(state.global_step)
  if state.counts_steps:
    step = state.steps.steps_made / settings.islands
  fraction = step / state.length
  if settings.token_budget > 0:
    fraction = max(fraction, state.tokens_merged / settings.token_budget)
  reached = state.progress
  if settings.epochs:  # The run becomes longer when a site brings more data.
    reached = reached._replace(fraction=reached.step / state.length)
  turn.set(progress=reached.at_least(m.Progress(step, fraction)))
  return turn.state.progress


def _per_step(turn: Turn, island: s.Island) -> m.Progress:
  """Returns how far the run advances during one step of an island."""
  settings, own_s = turn.settings, island.speed.usual_s
  if turn.state.counts_steps:
    times = speeds.working_step_times(turn) or [own_s]
    steps = sum([own_s / x for x in times]) / settings.islands
  else:
    steps = own_s / speeds.pace_s(speeds.working(turn) or [island])
  fraction = steps / turn.state.length
  if settings.token_budget > 0:
    islands = speeds.working(turn) or [island]
    tokens = own_s * sum(map(speeds.tokens_per_s, islands))
    fraction = max(fraction, tokens / settings.token_budget)
  return m.Progress(steps, fraction)


def on_report(turn: Turn, index: int) -> None:
  """Updates an island's estimate, once its report has been counted."""
  island, settings = turn.islands.get(index), turn.settings
  if island is None or island.status != s.LIVE or settings.shard:
    return
  # The first steps may include a compilation, and say little about the speed.
  is_new = len(island.speed.step_times) < speeds.SAMPLES
  every = (
    1 if is_new or island.speed.limit else max(1, settings.period // UPDATES)
  )
  is_due = (
    island.speed.usual_s and island.report.step >= island.paced_step + every
  )
  if not is_due and island.report.state != m.IDLE and not island.report.at_end:
    return
  if settings.epochs:
    interval_s = epochs.interval_s(turn, island)
    island = speeds.stretch(turn, island, interval_s)
    if interval_s:
      deviation.warn_of_quorum(turn, island)
  turn.island(index, paced_step=island.report.step)
  per_step = m.Progress(1.0, 1 / turn.state.length)
  turn.send(
    island.peer,
    m.Pace(
      island=index,
      incarnation=island.incarnation,
      syncer_incarnation=turn.state.incarnation,
      step=island.report.dispatched,
      progress=current(turn),
      per_step=per_step if is_new else _per_step(turn, island),
      steps=turn.state.length,
      epochs=settings.epochs,
      interval_s=island.speed.interval_s,
      holds=epochs.holds(turn, island),
    ),
  )
