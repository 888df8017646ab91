"""Checkers for the rules about unequal islands and the run's progress."""

from collections.abc import Mapping
from typing import cast

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.settings import Settings
from diloco_jax.protocol.syncer import state as s
from diloco_jax.runtimes.virtual.engine.observer import Moment
from diloco_jax.simulation.checks.round_history import RoundBook
from diloco_jax.simulation.checks.step_history import Books
from diloco_jax.simulation.checks.work import WorkChecker

Note = Mapping[str, object]


class UploadsAreUsed(WorkChecker):
  """The answer to the newest pull joins the next round, and no backlog builds."""

  def syncer_starts(self, at: Moment) -> None:
    # By island and fragment.
    self._asked: dict[tuple[int, int], m.RoundId] = {}
    self._arrived: set[tuple[int, int]] = set()

  def _forget(self, island: int, fragment: int | None = None) -> None:
    fragments = range(self.settings.fragments)
    for p in fragments if fragment is None else [fragment]:
      self._asked.pop((island, p), None)
      self._arrived.discard((island, p))

  def syncer_sends_pull(self, at: Moment, pull: m.Pull) -> None:
    key = pull.island, pull.fragment
    if not self.settings.pools or pull.drain:
      return
    if key in self._arrived or self._asked.get(key, pull.round) != pull.round:
      self.fail(f'{pull} makes an earlier upload useless')
    is_early = pull.slot < 0 and self._asked.get(key) != pull.round
    self._asked[key] = pull.round
    if is_early and at.new.islands[pull.island].speed.limit == s.UPLINK:
      if (count := sum(x == pull.island for x, _ in self._asked)) > 2:
        self.fail(f'{count} uploads queue on the link of island {pull.island}')

  def syncer_gets_contribution(self, at: Moment, c: m.Contribution) -> None:
    if self._asked.get((c.island, c.fragment)) == c.round:
      del self._asked[c.island, c.fragment]
      self._arrived.add((c.island, c.fragment))

  def syncer_gets_declined(self, at: Moment, message: m.Declined) -> None:
    if self._asked.get((message.island, message.fragment)) == message.round:
      self._forget(message.island, message.fragment)

  def syncer_does_inspect(self, at: Moment, action: a.Inspect) -> None:
    self._forget(action.island, action.fragment)

  def syncer_notes_refused(self, at: Moment, note: Note) -> None:
    rnd = self.rounds.rounds.get(cast(m.RoundId, note['round']))
    if rnd is not None and not rnd.closed:  # It has been judged.
      self._forget(cast(int, note['island']), rnd.fragment)

  def syncer_notes_round_opened(self, at: Moment, note: Note) -> None:
    rnd = self.rounds.rounds[cast(m.RoundId, note['round'])]
    for island in rnd.members if rnd.drain else ():  # It has newer steps.
      self._forget(island, rnd.fragment)

  def syncer_does_merge(self, at: Moment, merge: a.Merge) -> None:
    for island, p in sorted(self._arrived):
      if p == merge.fragment and not at.new.is_preempted:
        self.fail(f'{merge.round} ignores the upload of island {island}')

  def syncer_sees_peer_lost(self, at: Moment, event: a.PeerLost) -> None:
    for island in at.old.islands.values():
      if island.peer == event.peer:
        self._forget(island.id)

  def _leaves(self, at: Moment, note: Note) -> None:
    self._forget(cast(int, note['island']))

  syncer_notes_lapsed = syncer_notes_left = _leaves
  syncer_notes_ended = syncer_notes_quarantined = _leaves


class ProgressAdvances(WorkChecker):
  """An island's progress follows the syncer's, and falls only with the model."""

  def __init__(self, settings: Settings, books: Books, rounds: RoundBook):
    super().__init__(settings, books, rounds)
    # By life.
    self._planned: dict[int, m.Progress] = {}
    self._told: dict[int, m.Pace] = {}
    self._merges: dict[tuple[int, int], int] = {}  # Also by fragment.
    self._rolled_back: set[int] = set()

  def syncer_sends_pace(self, at: Moment, pace: m.Pace) -> None:
    if pace.progress.step < at.new.global_step or pace.per_step.step <= 0:
      self.fail(f'{pace} is sent at global step {at.new.global_step}')

  def island_does_stage(self, at: Moment, action: a.Stage) -> None:
    key, anchor = (at.life, action.fragment), action.base or m.NO_VERSION
    if action.version.merges < max(anchor.merges, self._merges.get(key, 0)):
      self._rolled_back.add(at.life)
    self._merges[key] = action.version.merges

  def island_gets_pace(self, at: Moment, pace: m.Pace) -> None:
    if at.new.pace is pace:
      self._told[at.life] = pace
      if (
        at.life in self._rolled_back
        or pace.steps != (at.old.pace or pace).steps
      ):
        self._rolled_back.discard(at.life)
        self._planned.pop(at.life, None)

  def island_does_step_plan(self, at: Moment, plan: a.StepPlan) -> None:
    if not self.settings.tells_progress or plan.wait or plan.stop:
      return
    assert plan.progress is not None
    old = self._planned.get(at.life, plan.progress)
    new = self._planned[at.life] = plan.progress
    if new.step < old.step or new.fraction < old.fraction:
      self.fail(f'{at.who} goes back from {old} to {new}')
    if told := self._told.get(at.life):
      least = told.progress.step + (plan.step - told.step) * told.per_step.step
      if new.step < least:
        self.fail(f'{at.who} is at {new.step} when the run is at {least}')


CHECKERS = (UploadsAreUsed, ProgressAdvances)
