"""The working copy in which an island handles one event."""

from collections.abc import Sequence
import operator
from typing import Any

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.immutable import replaced
from diloco_jax.protocol.island import state as i
from diloco_jax.protocol.settings import FREE

_anchor = operator.attrgetter('anchor')


class Turn:
  """An IslandState in the making, and the actions so far.

  `held` is that of the old state until the first change, which copies it.
  """

  def __init__(self, state: i.IslandState, now: float):
    self.state = state  # as changed so far, but for `held`
    self.settings = state.settings
    self.limits = state.settings.limits
    self.now = now if now > state.now else state.now
    self.held: Sequence[i.Held] = state.held
    self._own_held: list[i.Held] | None = None
    self.waiting = state.waiting
    self.actions: list[a.Action] = []

  def set(self, **fields: Any) -> None:
    self.state = replaced(self.state, fields)

  def close(self) -> tuple[i.IslandState, tuple[a.Action, ...]]:
    fields: dict[str, Any] = {'now': self.now}
    if self._own_held is not None:
      fields['held'] = tuple(self._own_held)
      fields['waiting'] = self.waiting
    return replaced(self.state, fields), tuple(self.actions)

  def fragment(self, fragment: int, **fields: Any) -> None:
    """Change what is held of a fragment."""
    held = self._own_held
    if held is None:
      held = self.held = self._own_held = list(self.held)
    changed = held[fragment] = replaced(held[fragment], fields)
    waits = changed.incoming is not None or changed.pull is not None
    if waits != (fragment in self.waiting):
      self.waiting ^= {fragment}

  def act(self, action: a.Action) -> None:
    self.actions.append(action)

  def note(self, kind: str, **fields: Any) -> None:
    self.actions.append(a.Note(kind=kind, fields=tuple(fields.items())))

  def release(self, handle: int) -> None:
    if handle:
      self.actions.append(a.Release(handle))

  def send(self, message: m.Message, priority: int = 0) -> None:
    peer = self.state.peer
    if peer:
      self.act(a.Send(peer, message, priority))

  def report(self) -> None:
    """Tell the syncer where this island stands."""
    state = self.state
    if state.phase == i.CALLING or not state.peer:
      return
    versions = tuple(map(_anchor, self.held))
    if not any(versions):
      versions = ()
    elif not all(versions):  # so that only the others are sent again
      versions = tuple(x or m.NO_VERSION for x in versions)
    total = sum(self.settings.sizes)
    trained = (state.step_tokens - state.tokens_before) * total
    trained += state.carried
    by_steps = self.settings.stops_by_steps
    tells_end = self.settings.repeats_lost_steps or self.settings.shares_budget
    # The last slot's round must open before the syncer hears of the end.
    is_stepping = (
      self.settings.repeats_lost_steps and state.step < state.boundary
    )
    self.set(seq=state.seq + 1, reported_at=self.now, step_time_s=0.0)
    self.act(
      a.Send(
        state.peer,
        m.Report(
          island=state.island,
          incarnation=state.incarnation,
          seq=state.seq + 1,
          step=state.step,
          tokens=state.step_tokens,
          step_time_s=state.step_time_s,
          call_steps=state.call_steps,
          versions=versions,
          state=state.state,
          slot=state.waiting_slot,
          captured_slot=state.captured_slot,
          loss=state.loss,
          trained_token_params=trained,
          lost_token_params=state.lost,
          lost_steps=state.lost_steps,
          healthy=state.healthy,
          has_inner_state=state.has_inner_state,
          carried_token_params=state.carried,
          taken=state.taken,
          reverted=state.is_quarantined,
          ahead=state.boundary - state.step if by_steps else 0,
          draining=(by_steps or tells_end) and state.draining,
          closing=state.closing,
          arrived=self._arrived(),
          rejected=tuple(sorted(state.rejected)),
          shares_budget=self.settings.shares_budget,
          at_end=tells_end and state.is_at_end and not is_stepping,
        ),
      )
    )

  def _arrived(self) -> tuple[int, ...]:
    """Returns the fragments that will be adopted without another broadcast."""
    is_scheduled = self.settings.mode != FREE and self.state.phase == i.TRAINING
    if is_scheduled:
      return ()
    return tuple(p for p in sorted(self.waiting) if self.held[p].incoming)

  def anchors(self) -> tuple[tuple[m.Version, ...], tuple[str, ...]]:
    """Returns the versions and the digests that a new syncer is told."""
    if not any(x.anchor for x in self.held):
      return (), ()
    versions = tuple(x.anchor or m.NO_VERSION for x in self.held)
    return versions, tuple(x.digest for x in self.held)

  def expect_budget(self, global_step: int) -> None:
    """Notes by which step this island alone would do the rest of the budget."""
    settings = self.settings
    if (
      settings.stops_by_steps and settings.shards == 1 and not self.state.epochs
    ):
      left = max(1, (settings.steps - global_step) * settings.islands)
      self.set(budget_step=self.state.boundary + left)

  def decline(self, pull: m.Pull) -> None:
    """There is nothing to give for this pull."""
    state = self.state
    self.send(
      m.Declined(
        island=state.island,
        incarnation=state.incarnation,
        round=pull.round,
        fragment=pull.fragment,
      )
    )

  def capture(
    self, fragment: int, *, round_id: m.RoundId | None, slot: int, at: float
  ) -> a.CaptureOrder:
    """Note a capture of a fragment at this boundary."""
    state = self.state
    held = self.held[fragment]
    assert held.capture is None, 'at most one unresolved capture a fragment'
    assert held.anchor is not None and state.boundary > held.step0
    # The captures of one island for different shards have different numbers.
    number = state.captures * self.settings.shards + self.settings.shard + 1
    capture = i.Capture(
      id=m.CaptureId(state.incarnation, number),
      round=round_id,
      slot=slot,
      due=state.boundary,
      c_steps=state.boundary - held.step0,
      c_tokens=state.tokens - held.tokens0,
      base=held.anchor,
      pulled_at=at,
    )
    self.set(captures=state.captures + 1)
    self.fragment(fragment, capture=capture)
    return a.CaptureOrder(fragment=fragment, capture=capture.id)

  def send_capture(self, fragment: int) -> None:
    """Send a contribution, if it is pulled and encoded."""
    state = self.state
    capture = self.held[fragment].capture
    if capture is None or capture.round is None or not capture.handle:
      return
    if capture.closed:
      return
    self.send(
      m.Contribution(
        island=state.island,
        incarnation=state.incarnation,
        round=capture.round,
        fragment=fragment,
        capture=capture.id,
        base=capture.base,
        c_steps=capture.c_steps,
        c_tokens=capture.c_tokens,
        held_s=max(0.0, self.now - capture.pulled_at),
        encode_s=capture.encode_s,
        fingerprint=self.settings.fingerprint,
        step=capture.due,
        taken=state.taken,
        payload=capture.handle,
      )
    )
