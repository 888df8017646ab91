"""An island on a fixed schedule, as in DiLoCo and Streaming DiLoCo.

The fragments take turns in numbered *slots*, one every `stride` steps. The island
captures a slot's fragment at its own step `due`, without being asked. It adopts the
merged version exactly `overlap` steps later, and waits there if that has not arrived.
"""

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.island import adoption
from diloco_jax.protocol.island import pulls
from diloco_jax.protocol.island import state as i
from diloco_jax.protocol.island.policies.base import Policy
from diloco_jax.protocol.island.policies.base import Wait
from diloco_jax.protocol.island.turn import Turn


class LockStep(Policy):
  """The result does not depend on the timing of messages."""

  def admits(
    self, turn: Turn, before: i.IslandState, held: i.Held, incoming: i.Incoming
  ) -> bool:
    """Holds a version back until its step, and else moves the schedule on."""
    state, capture = turn.state, held.capture
    if capture is not None and capture.slot != incoming.slot:
      capture = None
    is_early = capture and state.boundary < capture.due + turn.settings.overlap
    if is_early and not state.is_at_end and not state.lapsed:
      return False
    if incoming.slot >= state.next_slot:  # The island has missed this slot.
      turn.set(
        next_slot=incoming.slot + 1,
        captured_slot=incoming.slot,
        due=state.boundary + (incoming.stride or turn.settings.stride),
      )
    elif incoming.stride and capture and incoming.slot == before.next_slot - 1:
      # The syncer has chosen the steps until this island's next capture.
      turn.set(due=max(state.boundary + 1, capture.due + incoming.stride))
    return True

  def scheduled_captures(self, turn: Turn) -> list[a.CaptureOrder]:
    """Captures the fragment of the next slot if its step has come."""
    if turn.state.draining or turn.state.is_quarantined:
      return []
    state = turn.state
    if state.boundary != state.due or 0 <= state.stop_step < state.boundary:
      return []
    slot = state.next_slot
    p = slot % len(turn.held)
    earlier = turn.held[p].capture
    # A capture that was pulled may have been merged. Replacing it could merge its steps
    # twice, so the island reopens it and waits for the syncer's answer.
    was_pulled = earlier is not None and earlier.round is not None
    if earlier is not None and was_pulled and earlier.slot != slot:
      # It is an earlier slot's, so this slot stays due until that one is settled.
      turn.fragment(p, capture=earlier._replace(closed=False))
      return []
    turn.set(
      next_slot=slot + 1,
      captured_slot=slot,
      due=state.due + turn.settings.stride,
    )
    if earlier is not None and was_pulled:
      # It was taken for this slot before a timeout, and sending it again is harmless.
      turn.fragment(p, capture=earlier._replace(closed=False))
      return []
    if turn.held[p].step0 == state.boundary:
      return []
    adoption.drop_capture(turn, p)
    return [turn.capture(p, round_id=None, slot=slot, at=turn.now)]

  def wait(self, turn: Turn, before: i.IslandState) -> Wait | None:
    """Waits for the oldest slot whose version is due, or else after the last step."""
    state = turn.state
    overdue = [
      x.capture.slot
      for x in turn.held
      if x.capture is not None
      and x.capture.slot >= 0
      and not x.capture.closed
      and state.boundary >= x.capture.due + turn.settings.overlap
    ]
    if overdue and not state.draining:
      return Wait(min(overdue))
    return Wait() if state.is_at_end else None

  def declare(
    self, turn: Turn, before: i.IslandState, plan: a.StepPlan, wait: Wait | None
  ) -> None:
    """Reports each capture at once, because the syncer opens its round only then."""
    has_news = (
      bool(plan.adopt or plan.capture) or turn.state.closing != before.closing
    )
    self.report_state(turn, wait, has_news=has_news)

  def on_pull(self, turn: Turn, pull: m.Pull) -> None:
    """Sends the capture that was taken at the slot's own step.

    A pull for a slot that the island has not reached is ignored, and will be repeated.
    """
    if pull.slot < 0:  # The final rounds of a run have no slot.
      pulls.answer_at_next_boundary(turn, pull)
      return
    p = pull.fragment
    capture = turn.held[p].capture
    state = turn.state
    if capture is not None and capture.slot == pull.slot and not capture.closed:
      if capture.round is None or capture.round < pull.round:
        turn.fragment(
          p, capture=capture._replace(round=pull.round, pulled_at=turn.now)
        )
      turn.send_capture(p)
    elif pull.slot < state.next_slot or state.is_at_end:
      # An earlier round's pull for this capture is over; nobody merges it.
      if (
        capture is not None
        and capture.round is not None
        and capture.round < pull.round
      ):
        adoption.drop_capture(turn, p)
      turn.decline(pull)

  def on_start(self, turn: Turn, fragment: int) -> None:
    """Voids the fragment's capture, because the schedule starts again."""
    capture = turn.held[fragment].capture
    turn.fragment(
      fragment, pull=None, capture=capture and capture._replace(closed=True)
    )
    if turn.state.is_quarantined:
      # No merge of this capture is outstanding, so it is safe to drop.
      adoption.drop_capture(turn, fragment)
