"""Logs the versions that a recovery has restored, and lets the run continue."""

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.syncer import accounting
from diloco_jax.protocol.syncer import broadcasts
from diloco_jax.protocol.syncer import membership
from diloco_jax.protocol.syncer import pacing
from diloco_jax.protocol.syncer import presence
from diloco_jax.protocol.syncer import reports
from diloco_jax.protocol.syncer import slot_order
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer import tape_reader
from diloco_jax.protocol.syncer.data import samples
from diloco_jax.protocol.syncer.recovery import record
from diloco_jax.protocol.syncer.turn import Turn
from diloco_jax.protocol.syncer.unequal import speeds


def on_restored(turn: Turn, event: a.Restored) -> None:
  """Logs the restored versions and the lost merges, before any island learns of them."""
  state = record.put(turn, restored=event)
  parents = tuple(x.version for x in state.orders)
  lost = sum(
    sum(x.is_merge for x in tape_reader.after(made, parent))
    for made, parent in zip(state.memory.history, parents, strict=True)
  )
  if lost and turn.state.ending.ended_elsewhere:
    turn.note('final_merges_lost', merges=lost)
  turn.act(
    a.WriteTape(
      key=f'recovered:{turn.state.incarnation}',
      fields=(
        ('incarnation', turn.state.incarnation),
        ('parents', parents),
        ('digests', event.digests),
        ('sources', tuple(x.source for x in state.orders)),
        ('momentum', tuple(x.momentum for x in state.orders)),
        ('merges_lost', lost),
      ),
    )
  )


def reopen(turn: Turn) -> None:
  """Continues the run from the restored global model, once that is logged."""
  state = record.get(turn)
  assert state.restored is not None
  incarnation = turn.state.incarnation
  parents = [x.version for x in state.orders]
  memory = tape_reader.taken_back(
    state.memory, incarnation, parents, state.restored.digests
  )
  kept = tape_reader.steps_kept(state.memory, parents)
  turn.fragments = tuple(
    s.Fragment(
      version=made[-1].version,
      digest=made[-1].digest,
      handle=handle,
      slot=made[-1].slot,
      included=made[-1].included,
      steps=made[-1].steps,
      tokens=made[-1].tokens,
      peaks={k: s.Peak(*x) for k, x in made[-1].references.items()},
      first=made[-1].version,
      same_as_first=frozenset(
        x.version for x in made if x.digest == made[-1].digest
      ),
    )
    for made, handle in zip(memory.history, state.restored.handles, strict=True)
  )
  turn.enter(s.OPEN)
  record.end(turn)
  samples.roll_back(turn, kept)
  accounting.on_recovered(turn, memory)
  for index in sorted(turn.islands):
    _take_in(turn, index, state.answers.get(index))
  # If every island has crashed or must restart, the lost merges need new steps.
  all_restart = not turn.live()
  slot_order.on_recovered(
    turn, memory, all_restart or not turn.state.first_start.started
  )


def _take_in(turn: Turn, index: int, answer: m.Anchors | None) -> None:
  island = turn.islands[index]
  if answer is None or island.status == s.LEFT:
    return
  if (index, island.incarnation) in turn.state.roster.outdated:
    # It has given its anchors, and must restart.
    presence.set_connection(turn, index, '')
    return
  lease_until = turn.now + turn.limits.restoring_s
  if answer.training:
    lease_until = presence.lease(turn, answer.step_time_s)
  needs_start = answer.reverted or not samples.has_samples(turn, island)
  status = s.LIVE if answer.training and not needs_start else s.ENTERING
  presence.change(turn, index, status, lease_until)
  reports.on_anchors(turn, answer)
  speeds.on_anchors(turn, answer)
  pacing.set_credits(turn, index, 0)
  broadcasts.forget(turn, index)
  if answer.training:
    membership.mark_started(turn)
