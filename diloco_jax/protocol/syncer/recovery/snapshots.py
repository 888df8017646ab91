"""Decides when the syncer saves the model and the outer optimizer (rule 9).

Such a checkpoint is a *snapshot*. The state is `SyncerState.snapshot`.
"""

from diloco_jax.protocol import actions as a
from diloco_jax.protocol.syncer import schedule
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.turn import Turn


def save_if_due(turn: Turn) -> None:
  """Now and then, where something was merged since the last one."""
  state, limits = turn.state, turn.limits
  every = limits.snapshot_every_s
  if state.phase != s.OPEN or state.snapshot.snapshot_saving or every <= 0:
    return
  share = turn.settings.checkpoint_share
  every = schedule.interval_s(every, state.snapshot.snapshot_s, share)
  due = turn.now - state.snapshot.snapshot_at >= every
  if not due or state.merges <= state.snapshot.snapshot_merges:
    return
  number = state.snapshot.snapshots + 1
  turn.update(
    'snapshot',
    snapshots=number,
    snapshot_at=turn.now,
    snapshot_merges=state.merges,
    snapshot_saving=True,
  )
  versions = tuple(x.version for x in turn.fragments)
  turn.act(a.SaveSnapshot(number=number, versions=versions))


def on_saved(turn: Turn, event: a.SnapshotSaved) -> None:
  """Recovery need not look further back than to a snapshot that is there."""
  turn.update(
    'snapshot',
    snapshot_saving=False,
    snapshot_s=turn.now - turn.state.snapshot.snapshot_at,
  )
  if event.ok:
    turn.note('snapshot', number=event.number, versions=event.versions)
  else:
    turn.note('snapshot_failed', number=event.number)
