"""Answers the syncer's requests for a fragment's pseudo-gradient (rule 2).

A *pull* is answered with a *capture*, which is a copy of the fragment at a step
boundary. An island keeps a capture until it knows whether that was merged.
"""

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.island import adoption
from diloco_jax.protocol.island.turn import Turn


def answer_at_next_boundary(turn: Turn, pull: m.Pull) -> None:
  """Keeps the newest pull of a fragment, or repeats the answer that it has had."""
  p = pull.fragment
  held = turn.held[p]
  capture = held.capture
  if capture is not None and capture.round is not None:
    if pull.round < capture.round:
      return
    if pull.round == capture.round:
      turn.send_capture(p)  # a repeated pull; sent again if it is encoded
      return
  if held.pull is None or held.pull.round < pull.round:
    turn.fragment(p, pull=pull, pull_at=turn.now)


def capture_pulled(turn: Turn) -> list[a.CaptureOrder]:
  """Capture what was pulled, once every received version is adopted."""
  orders = []
  for p in sorted(turn.waiting):
    held = turn.held[p]
    pull = held.pull
    if pull is None or held.incoming is not None:
      continue
    turn.fragment(p, pull=None)
    # The pull of a later round says that the last capture was not merged.
    adoption.drop_capture(turn, p)
    if turn.state.boundary == held.step0:
      turn.decline(pull)
      continue
    order = turn.capture(p, round_id=pull.round, slot=-1, at=held.pull_at)
    orders.append(order._replace(is_late=pull.is_late))
  return orders


def on_refused(turn: Turn, message: m.Refused) -> None:
  """Frees a rejected capture for a later round."""
  turn.note('refused', fragment=message.fragment, reason=message.reason)
  if not 0 <= message.fragment < len(turn.held):
    return
  held = turn.held[message.fragment]
  capture = held.capture
  # A repeat of a contribution is refused too, where the first one came in.
  if message.reason in m.UNJUDGED or capture is None or turn.settings.pools:
    return
  if capture.round == message.round:
    turn.fragment(message.fragment, capture=capture._replace(round=None))


def on_closed(turn: Turn, slot: int) -> None:
  """Stops waiting for a slot whose round has ended without a merge."""
  p = slot % len(turn.held)
  capture = turn.held[p].capture
  if capture is not None and capture.slot == slot:
    # No version has it or will: the next slot of this fragment takes its
    # steps. Until then a version that names it all the same would settle it.
    turn.fragment(p, capture=capture._replace(closed=True, round=None))
  if turn.state.waiting_slot == slot:
    turn.set(waiting_slot=-1)
