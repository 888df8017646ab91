"""Once faults have stopped, every fragment advances within a stated bound."""

from typing import Any

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import invariants
from diloco_jax.protocol.settings import Settings
from diloco_jax.protocol.syncer import state as s
from diloco_jax.runtimes.virtual.engine.observer import LIVENESS
from diloco_jax.runtimes.virtual.engine.observer import Checker
from diloco_jax.runtimes.virtual.engine.observer import Moment


class EveryFragmentAdvances(Checker):
  """After the last fault each fragment is merged again and again, to the end."""

  code = LIVENESS

  def __init__(self, settings: Settings, bound: float, healed_at: float):
    self.settings = settings
    self.bound_s = bound
    self.healed_at = healed_at  # When the faults end, by the kernel's clock.
    self._moved_at = [0.0] * settings.fragments
    self._phase = s.SEEDING
    self._phase_at = 0.0
    self._waits_until = 0.0  # By the syncer's clock.
    self._reverted_at: dict[int, float] = {}  # by life

  def syncer_sees_tape_written(self, at: Moment, event: a.TapeWritten) -> None:
    if event.key.startswith('merge:'):
      for p in invariants.changed(at.old.fragments, at.new.fragments):
        self._moved_at[p] = at.world.kernel.now

  def syncer_sees_timer_fired(self, at: Moment, event: a.TimerFired) -> None:
    if event.name != 'tick':
      return
    if at.new.phase != self._phase:
      self._phase, self._phase_at = at.new.phase, at.world.kernel.now
    if at.new.epochs.awaited:
      self._excuse_waiting(at.world.kernel.now, at.new)
    self.check(at.world, at.new)

  def syncer_notes_waiting_for_data(
    self, at: Moment, note: dict[str, float]
  ) -> None:
    self._waits_until = at.now + note['wait_s']

  def _excuse_waiting(self, now: float, state: s.SyncerState) -> None:
    """Small sites may idle for as long as the syncer has announced."""
    if state.now <= self._waits_until:
      self._moved_at = [now] * self.settings.fragments

  def island_notes_reverted(self, at: Moment, note: dict[str, Any]) -> None:
    del note
    self._reverted_at[at.life] = at.world.kernel.now

  def island_sees_steps_finished(self, at: Moment, event: Any) -> None:
    """The others may keep fragments going while one trains for nothing."""
    del event
    if not at.new.is_quarantined:
      return
    since = max(self._reverted_at.get(at.life, 0.0), self.healed_at)
    if self._phase == s.OPEN and at.world.kernel.now - since > self.bound_s:
      self.fail(f'{at.who} waits for its next start since {since:.1f} s')

  def check(self, world: Any, state: s.SyncerState) -> None:
    """Also to be called where a run ends, or has nothing left to do."""
    if state.phase == s.FINISHED:
      return
    now = world.kernel.now
    if state.phase in (s.DRAINING, s.EXPORTING):
      limits = self.settings.limits
      ends_at = max(self._phase_at, self.healed_at) + self.bound_s
      ends_at += limits.drain_timeout_s + limits.leave_s
      if now > ends_at:
        self.fail(
          f'{state.phase} since {self._phase_at:.1f} s: {_where(state)}'
        )
      return
    if now - max(min(self._moved_at), self.healed_at) <= self.bound_s:
      return
    for p, moved_at in enumerate(self._moved_at):
      since = max(moved_at, self.healed_at)
      if now - since > self.bound_s:
        self.fail(
          f'fragment {p} is not merged from {since:.1f} s to {now:.1f} s, all '
          f'faults being over; at most {self.bound_s:.1f} s: {_where(state)}'
        )


def _where(state: s.SyncerState) -> str:
  islands = ' '.join(
    f'{x.id}.{x.incarnation}:{x.status}/{x.report.state}@{x.report.step}'
    for x in state.islands.values()
  )
  rounds = ' '.join(
    f'{x.id.number}(slot {x.slot}, {x.phase}: '
    + ', '.join(f'{y.island} {y.status}' for y in x.members)
    + ')'
    for x in state.rounds.values()
  )
  return (
    f'{state.phase} at global step {state.global_step}, next slot '
    f'{state.slots.next_slot}, retries {state.slots.retries}; islands {islands}; '
    f'rounds {rounds}'
  )
