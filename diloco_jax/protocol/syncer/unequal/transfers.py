"""Extends the deadlines that wait for a payload while it moves (rule 15)."""

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.settings import LEASE_STEPS
from diloco_jax.protocol.syncer import broadcasts
from diloco_jax.protocol.syncer import drain
from diloco_jax.protocol.syncer import reports
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.recovery import fetching
from diloco_jax.protocol.syncer.recovery import state_transfer
from diloco_jax.protocol.syncer.turn import Turn
from diloco_jax.protocol.syncer.unequal import uploads

# A transfer that starts over this often without arriving extends no deadline.
REPEATS_MAX = 3


def _peer(island: s.Island) -> str:
  return island.peer


def on_transferring(turn: Turn, peer: str, message: m.Message) -> None:
  """Handles a message to or from a peer that has advanced but not arrived."""
  connected = turn.column(_peer).groups.get(peer)
  if not connected:
    return
  island = turn.islands[min(connected)]
  if isinstance(message, m.Broadcast):
    _postpone_resends(turn, island, message.fragment)
  if island.broadcasts.repeats >= REPEATS_MAX:
    return
  if turn.state.phase == s.RECOVERING:
    if isinstance(message, m.AnchorValue):
      fetching.on_progress(turn, island.id)
  elif isinstance(message, m.Contribution):
    _on_contribution(turn, island, message)
  elif isinstance(message, m.Broadcast):
    _on_broadcast(turn, island, message)
  elif isinstance(message, m.Donation):
    _on_donation(turn, island, message)


def on_undelivered(turn: Turn, event: a.Undelivered) -> None:
  """Postpones the resends of broadcasts that are still on their way."""
  for peer, message in event.broadcasts:
    island = turn.islands.get(message.island)
    if island is None or island.peer != peer:
      continue
    version, _ = island.broadcasts.sent.get(message.fragment, (None, 0.0))
    if version == message.version:
      broadcasts.postpone_resends(turn, island.id, [message.fragment])


def _patience_s(turn: Turn) -> float:
  """Returns the time from one transfer's end to the start of what follows."""
  steps_s = LEASE_STEPS * turn.slowest_step_s()
  handling_s = 2 * turn.handling_s(max(turn.settings.sizes))
  return max(turn.limits.quorum_timeout_floor_s, steps_s) + handling_s


def _on_contribution(turn: Turn, island: s.Island, c: m.Contribution) -> None:
  """Extends its round and the later ones, whose answers queue behind it."""
  until = turn.now + _patience_s(turn)
  uploads.on_progress(turn, island.id, c.round)
  for rnd, _ in turn.awaiting(island.id, s.ASKED):
    if rnd.drain:
      drain.extend(turn, until)
    elif rnd.id == c.round or (rnd.id > c.round and c.round in turn.rounds):
      turn.round(rnd.id, timeout_at=max(rnd.timeout_at, until))


def _postpone_resends(turn: Turn, island: s.Island, fragment: int) -> None:
  """Renews the broadcast that moves and those that queue behind it."""
  queue = list(island.broadcasts.sent)
  if fragment in queue:
    behind = queue[queue.index(fragment) :]
    broadcasts.postpone_resends(turn, island.id, behind)


def _on_broadcast(turn: Turn, island: s.Island, sent: m.Broadcast) -> None:
  """Extends whatever waits for the island to hold a version."""
  until = turn.now + _patience_s(turn)
  if island.status == s.ENTERING and broadcasts.is_whole(island, sent.fragment):
    reports.time_state_from(turn, island.id, turn.now)
    if island.awaits_relayed_state:  # It queues behind this fragment.
      state_transfer.on_progress(turn, island.id)
  if any(x.drain for x, _ in turn.awaiting(island.id, s.PENDING)):
    drain.extend(turn, until)
  if island.is_evaluator and turn.state.ending.params_digest:
    drain.set_deadline(turn, max(turn.state.drain.ends_at, until))


def _on_donation(turn: Turn, island: s.Island, donation: m.Donation) -> None:
  """Keeps the donor whose state is on its way to or from the syncer."""
  newcomer = turn.islands.get(donation.recipient)
  if (
    newcomer is not None
    and newcomer.status == s.ENTERING
    and newcomer.incarnation == donation.recipient_incarnation
    and newcomer.transfer.donors[-1:] == (donation.island,)
    and island.id in (donation.island, newcomer.id)
  ):
    state_transfer.on_progress(turn, newcomer.id)
    reports.time_state_from(turn, newcomer.id, turn.now)
