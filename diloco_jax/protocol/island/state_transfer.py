"""What an island gives to others: its anchors, and its inner state.

Anchors go to a syncer that came back (rule 9), the inner state to a
newcomer (rule 10).
"""

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol import payload_sizes
from diloco_jax.protocol.island import state as i
from diloco_jax.protocol.island.turn import Turn


def on_ask_anchors(turn: Turn, message: m.AskAnchors) -> None:
  """Answer, and from then on hear nothing of an older syncer.

  What an older one sent and is not adopted yet is dropped: it may be lost.
  """
  state = turn.state
  if message.syncer_incarnation > state.syncer_incarnation:
    turn.set(syncer_incarnation=message.syncer_incarnation)
    for p, held in enumerate(turn.held):
      if held.incoming is not None:
        turn.release(held.incoming.handle)
      turn.fragment(p, incoming=None, pull=None)
  versions, digests = turn.anchors()
  turn.send(
    m.Anchors(
      island=state.island,
      incarnation=state.incarnation,
      syncer_incarnation=message.syncer_incarnation,
      versions=versions,
      digests=digests,
      step=state.step,
      tokens=state.step_tokens,
      training=state.phase == i.TRAINING,
      step_time_s=state.newest_step_s,
      reverted=state.is_quarantined,
    )
  )


def on_ask_anchor(turn: Turn, message: m.AskAnchor) -> None:
  if not 0 <= message.fragment < len(turn.held):
    return
  if turn.held[message.fragment].anchor == message.version:
    turn.act(a.GiveAnchor(message.fragment, message.version))


def on_ask_donation(turn: Turn, message: m.AskDonation) -> None:
  """Answered at the next boundary, everybody from one consistent state."""
  state = turn.state
  if state.phase != i.TRAINING or not state.healthy:
    return
  if message not in (*state.donations, *state.donating):
    turn.set(donations=(*state.donations, message))


def take_donation(turn: Turn) -> bool:
  """Whether the inner state is copied at this boundary."""
  state = turn.state
  if not state.donations or state.donating:
    return False
  kind = state.donations[0].without_moments
  turn.set(
    donating=tuple(x for x in state.donations if x.without_moments == kind),
    donations=tuple(x for x in state.donations if x.without_moments != kind),
  )
  return True


def on_donation(turn: Turn, message: m.Donation) -> None:
  """An inner state for us; useless once training has begun."""
  if turn.state.phase == i.JOINING and not turn.state.has_inner_state:
    turn.act(a.TakeDonation(digest=message.digest, handle=message.payload))
  turn.release(message.payload)


def on_donation_taken(turn: Turn, event: a.DonationTaken) -> None:
  turn.note('donation_taken', ok=event.ok)
  turn.set(has_inner_state=event.ok)
  turn.report()


def send_anchor(turn: Turn, event: a.AnchorReady) -> None:
  state = turn.state
  held = turn.held[event.fragment]
  if held.anchor == event.version:
    turn.send(
      m.AnchorValue(
        island=state.island,
        incarnation=state.incarnation,
        syncer_incarnation=state.syncer_incarnation,
        fragment=event.fragment,
        version=event.version,
        digest=held.digest,
        payload=event.handle,
      )
    )
  turn.release(event.handle)


def send_donation(turn: Turn, event: a.Donated) -> None:
  state = turn.state
  turn.set(donating=())
  for asked in state.donating:
    turn.send(
      m.Donation(
        island=state.island,
        incarnation=state.incarnation,
        recipient=asked.recipient,
        recipient_incarnation=asked.recipient_incarnation,
        step=event.step,
        digest=event.digest,
        payload=event.handle,
        without_moments=asked.without_moments,
      ),
      priority=payload_sizes.state_priority(
        turn.settings, state.state_size, asked.without_moments
      ),
    )
  turn.release(event.handle)
