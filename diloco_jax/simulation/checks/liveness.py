"""Once faults have stopped, every fragment advances within a stated bound."""

from typing import Any

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import invariants
from diloco_jax.protocol.settings import Settings
from diloco_jax.protocol.syncer import state as s
from diloco_jax.simulation.observer import LIVENESS
from diloco_jax.simulation.observer import Checker
from diloco_jax.simulation.observer import Moment

PERIODS = 4  # of the slowest island; a debt of credits costs up to three


def bound_s(settings: Settings, *, step_s: float, exchange_s: float) -> float:
  """The longest time without a merge of a fragment, once all is well.

  Waits that may follow each other after the last fault, at their longest: the
  syncer asks for anchors and a lease passes; a dead island's lease passes; the
  first start waits; a newcomer tries its donors; a quarantine ends; a round
  is left to its timeout; messages are repeated. Then every fragment has its
  turn, in PERIODS periods or as fast as rounds follow each other.

  Args:
    settings: of the run.
    step_s: mean inner step of the slowest island.
    exchange_s: a pull, its answer, the merge and the broadcast, on the slowest
      link and disk.
  """
  limits = settings.limits
  resend_s = max(limits.resend_floor_s, limits.resend_steps * step_s)
  timeout_s = max(
    limits.quorum_timeout_floor_s, limits.quorum_timeout_steps * step_s
  )
  once_s = (
    3 * limits.lease_s
    + limits.start_timeout_s
    + limits.donors_max
    * (limits.donation_s + 4 * settings.fragments * exchange_s)
    + limits.quarantine_s
    + limits.hello_retry_s
    + 2 * timeout_s
    + 4 * (resend_s + 4 * exchange_s)
  )
  round_s = exchange_s + step_s
  rounds_s = settings.fragments * round_s
  return once_s + PERIODS * max(settings.period * step_s, rounds_s)


class EveryFragmentAdvances(Checker):
  """After the last fault each fragment is merged again and again, to the end."""

  code = LIVENESS

  def __init__(self, settings: Settings, bound: float):
    self.settings = settings
    self.bound_s = bound
    self.healed_at: float | None = None  # by the kernel's clock
    self._moved_at = [0.0] * settings.fragments
    self._phase = s.SEEDING
    self._phase_at = 0.0
    self._waits_until = 0.0  # By the syncer's clock.
    self._reverted_at: dict[int, float] = {}  # by life

  def heal(self, now: float) -> None:
    """From now on nothing goes wrong any more."""
    self.healed_at = now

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
    if self.healed_at is None or not at.new.is_quarantined:
      return
    since = max(self._reverted_at.get(at.life, 0.0), self.healed_at)
    if self._phase == s.OPEN and at.world.kernel.now - since > self.bound_s:
      self.fail(f'{at.who} waits for its next start since {since:.1f} s')

  def check(self, world: Any, state: s.SyncerState) -> None:
    """Also to be called where a run ends, or has nothing left to do."""
    if self.healed_at is None or state.phase == s.FINISHED:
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
