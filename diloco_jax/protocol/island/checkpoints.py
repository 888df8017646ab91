"""Decides when an island writes its checkpoints (rule 10)."""

from diloco_jax.protocol import actions as a
from diloco_jax.protocol.island.turn import Turn
from diloco_jax.protocol.syncer import schedule

GOLDEN = 0.618  # its multiples, modulo 1, keep apart from each other


def next_checkpoint(turn: Turn, first: bool = False) -> None:
  """Islands that start together do not all write at the same moment."""
  wait = turn.limits.checkpoint_every_s
  if (
    wait > 0
    and first
    and turn.settings.data_parallel
    and not turn.state.keeps_parameters
  ):
    turn.set(save_due=True)  # It needs one before it publishes any step.
  elif wait > 0:
    took_s = 0.0 if first else turn.now - turn.state.saving_since
    wait = schedule.interval_s(wait, took_s, turn.settings.checkpoint_share)
    if first:
      wait *= 1.0 - turn.state.island * GOLDEN % 1.0
    turn.act(a.SetTimer('checkpoint', turn.now + wait))


def take_save(turn: Turn) -> int:
  """The number of the checkpoint to write at this boundary; 0: none."""
  state = turn.state
  if not state.save_due or state.saving or state.repeat_until >= 0:
    return 0
  turn.set(
    save_due=False, saving=True, saving_since=turn.now, saves=state.saves + 1
  )
  return state.saves + 1


def on_checkpoint_saved(turn: Turn, event: a.CheckpointSaved) -> None:
  turn.set(saving=False)
  kind = 'checkpoint' if event.ok else 'checkpoint_failed'
  turn.note(kind, number=event.number)
  next_checkpoint(turn)
