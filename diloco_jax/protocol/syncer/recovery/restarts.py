"""Where an island continues after a restart in lock step (rule 10)."""

from diloco_jax.protocol import messages as m
from diloco_jax.protocol import sample_ranges
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.turn import Turn


def keeps_checkpoint(turn: Turn, hello: m.Hello) -> bool:
  """Returns whether a data-parallel island keeps all of its checkpoint."""
  return (
    turn.settings.data_parallel
    and hello.role == m.ISLAND
    and hello.has_inner_state
    and hello.global_step >= turn.state.steps.exported_step
  )


def steps_read_again(
  before: sample_ranges.Account | None,
  hello: m.Hello,
  own: m.SampleRange,
  key: str,
) -> int:
  """Returns the steps after a checkpoint whose samples are already spent."""
  batch = hello.samples_per_step
  if before is None or not batch or (before.batch, before.key) != (batch, key):
    return 0
  return max(0, min(before.step - hello.step, own.begin // batch))


def merged_steps(turn: Turn, island: s.Island, next_slot: int) -> int:
  """Returns the steps of this run that an island need not take, or -1."""
  if turn.settings.data_parallel:
    return turn.fragments[0].steps
  if not turn.settings.repeats_lost_steps:
    return -1
  # In a run that was extended, the final rounds have merged steps outside any slot.
  stints = turn.state.ledger.stints
  own = sum(x.until - x.since for x in stints if x.island == island.id)
  in_slots = next_slot * turn.settings.stride
  return in_slots if turn.state.slots.retries else max(in_slots, own)


def warn_of_unused_checkpoint(turn: Turn, island: s.Island) -> None:
  """Says when a data-parallel island first starts from the published model."""
  is_exact = island.admission.first_step and not island.admission.from_anchors
  is_first = island.report.step == island.admission.first_step
  if (
    turn.settings.data_parallel
    and turn.state.merges
    and is_first
    and not is_exact
  ):
    turn.note(
      'checkpoint_unused',
      global_step=turn.settings.first_step + turn.fragments[0].steps,
      is_older=island.admission.from_anchors,
    )


def has_lost_last_steps(turn: Turn) -> bool:
  """Returns whether a data-parallel island has died during the final round."""
  return (
    turn.settings.data_parallel
    and turn.state.ending.end_reason == 'steps'
    and turn.state.global_step < turn.settings.steps
    and turn.fragments[0].steps < turn.settings.own_steps
    and not turn.live()
    and any(turn.with_status(s.LAPSED, s.ENTERING))
  )
