"""Rounds open, ask, wait and close by the rules."""

import math
from typing import Any

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.settings import FREE
from diloco_jax.protocol.settings import LEASE_STEPS
from diloco_jax.protocol.settings import Settings
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.turn import HANDLED_PER_S
from diloco_jax.runtimes.virtual.engine.observer import Moment
from diloco_jax.simulation.checks import round_history
from diloco_jax.simulation.checks.round_history import RoundBook
from diloco_jax.simulation.checks.step_history import Books
from diloco_jax.simulation.checks.work import WorkChecker

SLACK_S = 1e-5  # notes are rounded


class ReasonIsTrue(WorkChecker):
  """A round closes for the reason that it gives, and leaves out whom it says."""

  def syncer_notes_round_closed(self, at: Moment, note: dict[str, Any]) -> None:
    rnd = self.rounds.rounds.get(note['round'])
    if rnd is None or rnd.closed:
      self.fail(f'{note["round"]} closes and is not open')
    inside = rnd.having(round_history.IN)
    waiting = rnd.having(round_history.WAITED_FOR)
    told = (note['contributed'], sorted(x for x, _ in note['left_out']))
    there = (len(inside), sorted(rnd.members.keys() - set(inside)))
    if told != there:
      self.fail(f'{rnd.id} says {told} came and did not; it was {there}')
    wrong = self._wrong(at, rnd, note, len(inside), len(waiting))
    if wrong:
      self.fail(f'{rnd.id} closes {note["reason"]}, but {wrong}')

  def _wrong(
    self,
    at: Moment,
    rnd: round_history.Round,
    note: dict[str, Any],
    inside: int,
    waiting: int,
  ) -> str:
    """What speaks against the reason; '' if nothing does."""
    reason, now = note['reason'], at.now
    if (reason == s.EMPTY) != (inside == 0):
      return f'{inside} have contributed'
    timed_out = self._timed_out(at, rnd)
    if reason == s.EMPTY:
      return f'{waiting} are waited for' if waiting and not timed_out else ''
    if reason == s.ALL_IN:
      return f'{waiting} are waited for' if waiting else ''
    if reason == s.QUORUM_TIMEOUT:
      return '' if timed_out else 'its time is not over'
    if rnd.count(round_history.IN) < round_history.quorum_of(rnd):
      return f'{inside} are no quorum of {rnd.quorum}'
    since = now if rnd.quorum_at is None else rnd.quorum_at
    if now < since + note['grace_s'] - SLACK_S:
      return f'{since + note["grace_s"] - now} s of the window are left'
    return ''

  def _timed_out(self, at: Moment, rnd: round_history.Round) -> bool:
    if rnd.drain:
      return at.now >= at.old.drain.ends_at
    if self.settings.mode != FREE:
      return False
    return at.now >= rnd.opened_at + timeout_s(self.settings, rnd) - SLACK_S


def timeout_s(settings: Settings, rnd: round_history.Round) -> float:
  return max(
    settings.limits.quorum_timeout_floor_s,
    settings.limits.quorum_timeout_steps * rnd.step_s,
  )


class WaitingEnds(WorkChecker):
  """A grace window lasts at most its cap, a round at most its timeout."""

  def __init__(self, settings: Settings, books: Books, rounds: RoundBook):
    super().__init__(settings, books, rounds)
    self._ticked_at = 0.0
    self._empties = 0  # in a row, for which nothing came in time
    self._patience: dict[m.RoundId, tuple[round_history.Round, int]] = {}
    self._opened_at: dict[m.RoundId, float] = {}
    self._answer_s = 0.0  # The longest so far, with adaptive settings.
    self._moving_until: dict[m.RoundId, float] = {}

  def syncer_sees_transferring(self, at: Moment, event: a.Transferring) -> None:
    """A round may wait while its contribution, or an earlier one, arrives."""
    c, settings = event.message, self.settings
    if not isinstance(c, m.Contribution):
      return
    steps_s = LEASE_STEPS * round_history.slowest_step_s(settings, at.new)
    until = at.now + max(settings.limits.quorum_timeout_floor_s, steps_s)
    until += 2 * max(settings.sizes) / HANDLED_PER_S
    for key in self._patience:
      if key >= c.round:
        self._moving_until[key] = max(until, self._moving_until.get(key, 0.0))

  def syncer_gets_contribution(self, at: Moment, c: m.Contribution) -> None:
    took_s = at.now - self._opened_at.get(c.round, at.now)
    self._answer_s = max(self._answer_s, took_s)

  def syncer_notes_stood_still(self, at: Moment, note: dict[str, Any]) -> None:
    del note
    for key in self._moving_until:
      self._moving_until[key] += at.now - at.old.now

  def syncer_starts(self, at: Moment) -> None:
    self._ticked_at = at.now
    self._empties, self._patience = 0, {}

  def syncer_notes_round_opened(self, at: Moment, note: dict[str, Any]) -> None:
    """The patience doubles after each round without a word, three times."""
    rnd = self.rounds.rounds[note['round']]
    if self.settings.is_adaptive:
      self._opened_at[rnd.id] = at.now
    self._patience[rnd.id] = rnd, 2 ** min(self._empties, 3)

  def _ends_at(self, round_id: m.RoundId) -> float:
    rnd, times = self._patience[round_id]
    if self.settings.is_adaptive:  # An upper bound: the syncer's times decay.
      longest_s = 8 * (timeout_s(self.settings, rnd) + 4 * self._answer_s)
      return max(rnd.opened_at + longest_s, rnd.graced_until)
    return rnd.opened_at + times * timeout_s(self.settings, rnd)

  def syncer_notes_round_closed(self, at: Moment, note: dict[str, Any]) -> None:
    late = at.now >= self._ends_at(note['round']) - SLACK_S
    silent = note['reason'] == s.EMPTY and late
    self._empties = self._empties + 1 if silent else 0
    del self._patience[note['round']]
    self._moving_until.pop(note['round'], None)

  def syncer_sees_timer_fired(self, at: Moment, event: a.TimerFired) -> None:
    """Whatever was over at the last tick must have been closed by it."""
    if event.name != 'tick':
      return
    ticked_at, self._ticked_at = self._ticked_at, at.now
    for rnd in self.rounds.rounds.values():
      if rnd.closed:
        continue
      if rnd.ends_at is not None and rnd.ends_at + SLACK_S < ticked_at:
        self.fail(
          f'{rnd.id} had its quorum at {rnd.quorum_at} and is open at {at.now}'
        )
      if self.settings.mode != FREE or rnd.drain:
        continue
      ends_at = max(self._ends_at(rnd.id), self._moving_until.get(rnd.id, 0.0))
      if ends_at + SLACK_S < ticked_at:
        self.fail(f'{rnd.id}, of {rnd.opened_at}, is still open at {at.now}')


class OpeningChargesAll(WorkChecker):
  """A round opens for enough credits and charges every live island."""

  def __init__(self, settings: Settings, books: Books, rounds: RoundBook):
    super().__init__(settings, books, rounds)
    self._opened: list[int] = []
    # Merged, and lost with everybody who had made the steps.
    self._anew: set[int] = set()

  def syncer_starts(self, at: Moment) -> None:
    del at
    # The recovery decides anew, and may open rounds before `syncer_ends`.
    self._anew = set()

  def syncer_notes_round_opened(self, at: Moment, note: dict[str, Any]) -> None:
    slot = note['slot']
    is_first = slot >= at.old.slots.next_slot or slot in self._anew
    if self.settings.mode == FREE and is_first and slot not in self._opened:
      self._opened.append(slot)
      self._anew.discard(slot)

  def syncer_ends(self, at: Moment) -> None:
    if at.old.recovering is not None and at.new.recovering is None:
      survived = any(x.status == s.LIVE for x in at.new.islands.values())
      self._anew = set() if survived else set(at.new.slots.retries)
    if not self._opened:
      return
    opened, self._opened = self._opened, []
    live = [
      x for x in at.new.islands.values() if x.id >= 0 and x.status == s.LIVE
    ]
    purse = {x.id: self._before(at, x) for x in live}
    adaptive = self.settings.adaptive_overlap
    active = [
      x.id
      for x in live
      if x.speed.step_time_s > 0
      and at.now - (x.report.stepped_at if adaptive else x.report.reported_at)
      <= self.settings.limits.active_steps
      * max(x.speed.step_time_s, x.speed.interval_s)
    ]
    n = self.settings.stride
    most = n + math.ceil(self.settings.limits.active_steps) if adaptive else n
    least = {k: 0 if adaptive and k not in active else -2 * n for k in purse}
    pacers = [x for x in round_history.pacers(at.new) if x.id in active]
    for slot in opened:
      holders = [x for x in pacers if purse[x.id] >= n]
      if not pacers or not self._are_enough(holders, pacers):
        # The last steps of a closing island are merged for free.
        if any(x.report.closing for x in live):
          continue
        self.fail(
          f'slot {slot} opens for {len(holders)} of {len(pacers)} islands'
        )
      purse = {k: max(least[k], min(most, v - n)) for k, v in purse.items()}
    for x in live:
      if x.pace.credits != purse[x.id]:
        self.fail(
          f'slot {opened[-1]} leaves island {x.id} {x.pace.credits} credits; '
          f'charged n = {n} it has {purse[x.id]}'
        )

  def _are_enough(
    self, holders: list[s.Island], pacers: list[s.Island]
  ) -> bool:
    if len(holders) < min(len(pacers), self.settings.quorum or len(pacers)):
      return False
    if self.settings.follows_quorum:
      return True
    if not self.settings.pools:
      return 2 * len(holders) > len(pacers)
    due, total = (
      sum(x.speed.batch / x.speed.usual_s for x in islands if x.speed.usual_s)
      for islands in (holders, pacers)
    )
    return 2 * due > total or not total

  def _before(self, at: Moment, island: s.Island) -> int:
    """Its credits when the first round opened."""
    old = at.old.islands.get(island.id)
    if old is None or old.incarnation != island.incarnation:
      return 0
    if old.membership.starts != island.membership.starts:
      return 0
    rise = (
      max(0, island.report.step - old.report.step) if old.report.baseline else 0
    )
    return old.pace.credits + rise


class AskedWithOwnMerge(WorkChecker):
  """A member is asked only when it reports its own last merge."""

  def syncer_starts(self, at: Moment) -> None:
    del at
    self._reports: dict[tuple[int, int], m.Report] = {}

  def syncer_gets_report(self, at: Moment, report: m.Report) -> None:
    del at
    key = report.island, report.incarnation
    known = self._reports.get(key)
    if known is None or known.seq < report.seq:
      if report.versions:
        self._reports[key] = report

  def syncer_sends_pull(self, at: Moment, pull: m.Pull) -> None:
    p = pull.fragment
    report = self._reports.get((pull.island, pull.incarnation))
    who = f'island {pull.island}.{pull.incarnation}, asked for fragment {p},'
    if report is None:
      self.fail(f'{who} has not reported what it holds')
    held = report.versions[p]
    if held.incarnation < at.new.incarnation:
      self.fail(f'{who} holds {tuple(held)}, of before the restart')
    last = self.theta.last[p].get(pull.island)
    if last is None or last.given.incarnation != pull.incarnation:
      return
    if held < last.version:
      self.fail(
        f'{who} reports {tuple(held)}; its last merge made '
        f'{tuple(last.version)}'
      )


class QuarantineHeals(WorkChecker):
  """Nothing is taken of an island that it had made before its quarantine."""

  def syncer_starts(self, at: Moment) -> None:
    """It has forgotten who offended; they will be judged again."""
    del at
    self._steps: dict[tuple[int, int], int] = {}

  def syncer_notes_quarantined(self, at: Moment, note: dict[str, Any]) -> None:
    key = note['island'], note['incarnation']
    self._steps[key] = at.new.islands[note['island']].report.step

  def syncer_does_inspect(self, at: Moment, action: a.Inspect) -> None:
    step = self._steps.get((action.island, action.incarnation))
    if step is None:
      return
    c = self.rounds.received[action.handle]
    key = c.island, c.incarnation, c.fragment, c.capture.number
    first = min(after + 1 for _, after, _ in self.books.given[key].spans)
    if first <= step:
      self.fail(
        f'island {c.island}.{c.incarnation} was quarantined at step {step} '
        f'and still offers step {first}'
      )


class ClosedConnectionsEndLeases(WorkChecker):
  """No island stays live for longer than `reconnect_s` after it has hung up."""

  def syncer_starts(self, at: Moment) -> None:
    del at
    self._closed_at: dict[int, float] = {}

  def syncer_notes_stood_still(self, at: Moment, note: dict[str, Any]) -> None:
    del note
    for index in self._closed_at:
      self._closed_at[index] += at.now - at.old.now

  def syncer_sees_peer_lost(self, at: Moment, event: a.PeerLost) -> None:
    for island in at.old.islands.values():
      if island.peer == event.peer:
        self._closed_at[island.id] = at.now

  def syncer_sees_timer_fired(self, at: Moment, event: a.TimerFired) -> None:
    is_paused = at.old.phase == s.RECOVERING or at.old.is_preempted
    if event.name != 'tick' or is_paused or not self.settings.reconnect_s:
      return
    if at.new.now - at.old.now > self.settings.limits.standstill_s:
      return  # The note of the standstill follows.
    for index, closed_at in self._closed_at.items():
      old, new = at.old.islands[index], at.new.islands[index]
      away_s = at.now - closed_at
      stays = old.status == new.status == s.LIVE and not new.peer
      if stays and away_s > self.settings.reconnect_s + SLACK_S:
        self.fail(f'island {index} closed its connection {away_s:.2f} s ago')


EARLY = (ReasonIsTrue,)
CHECKERS = (
  WaitingEnds, OpeningChargesAll, AskedWithOwnMerge, QuarantineHeals,
  ClosedConnectionsEndLeases,
)  # fmt: skip
