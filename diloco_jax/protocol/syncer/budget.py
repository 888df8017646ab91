"""The budget of inner steps that ends a run in free mode (rule 8).

The budget is `steps` times the configured number of islands, whichever islands
make the steps. A connected live island counts every step that it has
dispatched. Any other island counts only up to its newest merged step, so the
steps that were lost with it are made again. The ledger holds the steps of
earlier incarnations, which lets a restarted syncer find the same count.

In mode `each`, islands that keep level take exactly `steps` each. They share the
budget from the moment that one falls behind, is absent or restarts. Islands in lock
step do the same if a trace decides their number. An island whose batches end takes no
further step, and the run also ends once that holds for all live islands.
"""

from collections.abc import Mapping

from diloco_jax.protocol import messages as m
from diloco_jax.protocol import sample_ranges
from diloco_jax.protocol.syncer import columns
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer import tape_reader
from diloco_jax.protocol.syncer.data import epochs
from diloco_jax.protocol.syncer.data import samples
from diloco_jax.protocol.syncer.turn import Turn
from diloco_jax.protocol.syncer.unequal import uploads

_LEVEL_STEPS = 3  # Islands are level if they differ by at most these steps,
_LEVEL_SHARE = 0.05  # or by at most a period and this share of the run.


def _sharing(
  island: s.Island, accounts: Mapping[int, sample_ranges.Account]
) -> tuple[str | None, bool] | None:
  """Returns the data set whose budget it can share, and whether it has restarted."""
  if island.is_evaluator or island.report.seq < 0:
    return None
  key = accounts[island.id].key if island.report.shares_budget else None
  return key, island.incarnation > 1


def _level_step(island: s.Island) -> int | None:
  is_known = not island.is_evaluator and island.report.seq >= 0
  is_there = is_known and island.status in (s.READY, s.LIVE)
  return island.report.step if is_there else None


def _begins_to_share(turn: Turn) -> bool:
  """Returns whether islands on a fixed schedule can and must share their budget."""
  state, settings = turn.state, turn.settings
  kinds = turn.column(_sharing, state.ledger.accounts).groups
  if not 0 < len(kinds) <= 2:  # One data set makes at most two kinds.
    return False
  data_sets = {key for key, _ in kinds}
  if len(data_sets) != 1 or None in data_sets:
    return False
  if state.incarnation > 1 or any(restarted for _, restarted in kinds):
    return True
  if not state.first_start.started:
    return False
  steps = turn.column(_level_step).groups
  if sum(map(len, steps.values())) != settings.islands:
    return True
  allowed = min(settings.period, _LEVEL_SHARE * settings.own_steps)
  return max(steps) - min(steps) > max(_LEVEL_STEPS, allowed)


def count(turn: Turn) -> None:
  """Updates the number of inner steps that count towards the budget."""
  may_share = turn.settings.shares_budget and turn.state.phase == s.OPEN
  if may_share and not turn.state.steps.is_shared and _begins_to_share(turn):
    turn.update('steps', is_shared=True)
  if not turn.state.counts_steps:
    return
  known = turn.state.ledger
  steps = turn.state.steps.step_offset + known.stint_steps
  steps += samples.counted_steps(turn)
  # A checkpoint can bring back unmerged steps that were counted as lost.
  steps = max(steps, turn.state.steps.step_offset + _merged_steps(turn))
  steps = max(0, steps)  # The offset can outweigh what a restart has kept.
  steps += turn.settings.first_step * turn.settings.islands
  if steps != turn.state.steps.steps_made:
    turn.update('steps', steps_made=steps)
  if turn.settings.epochs:
    epochs.count(turn)


def _merged_steps(turn: Turn) -> int:
  """Returns the most inner steps that are merged into one fragment."""
  return max([x.steps for x in turn.fragments], default=0)


def tell(turn: Turn, island: s.Island) -> None:
  """Tells an island whether to stop stepping, unless it reports knowing it."""
  reason = turn.state.ending.end_reason
  if reason and reason not in tape_reader.DONE:
    # The syncer was stopped. An island that drains would tell the other shards
    # that the budget is done.
    return
  draining = turn.state.phase != s.OPEN
  if island.report.draining != draining and not island.is_evaluator:
    turn.send(
      island.peer,
      m.Drain(island.id, island.incarnation, turn.state.incarnation, draining),
    )


def on_report(turn: Turn, index: int) -> None:
  """Corrects an island once its report has been counted."""
  island = turn.islands.get(index)
  if island is None or not turn.settings.stops_by_steps:
    return
  drain_began = turn.before.phase == s.OPEN and turn.state.phase != s.OPEN
  if (
    turn.state.first_start.started and not drain_began
  ):  # Otherwise it was just told.
    tell(turn, island)


def is_closing(turn: Turn, island: s.Island) -> bool:
  """Returns whether an island's loop has ended and its merges are awaited."""
  rounds_s = turn.settings.fragments * (turn.state.estimates.round_s or 0.0)
  patience_s = turn.limits.drain_timeout_s + rounds_s
  return (
    island.report.closing and turn.now - island.report.state_since <= patience_s
  )


def _reports_closing(island: s.Island) -> bool:
  return island.report.closing and columns.is_live(island)


def is_work_left_behind(turn: Turn) -> bool:
  """Returns whether a closing island has steps that a fragment still lacks."""
  for island in turn.where(_reports_closing):
    if not island.peer or not is_closing(turn, island):
      continue
    if not uploads.answers_promptly(turn, island):
      continue
    for piece in turn.fragments:
      own = piece.own_merge(island)
      if own is None or own.step < island.report.step:
        return True
  return False
