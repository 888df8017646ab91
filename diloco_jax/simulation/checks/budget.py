"""Checkers for runs that stop when the islands have done the budget."""

from collections.abc import Mapping

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.settings import LOCK_STEP
from diloco_jax.protocol.settings import Settings
from diloco_jax.protocol.syncer import state as s
from diloco_jax.runtimes.virtual.engine.observer import Moment
from diloco_jax.simulation.checks.round_history import RoundBook
from diloco_jax.simulation.checks.step_history import Books
from diloco_jax.simulation.checks.step_history import Local
from diloco_jax.simulation.checks.step_history import Theta
from diloco_jax.simulation.checks.work import WorkChecker


def _merged_until(life: Local, theta: Theta) -> int:
  """Returns the newest step of a process that any fragment holds."""
  spans = (x for own in theta.entered for x in own.get(life.number, ()))
  return max([life.first, *(upto for _, upto, _ in spans)])


class BudgetIsKept(WorkChecker):
  """Training ends when the budget is done, and lost steps do not count."""

  def syncer_notes_draining(
    self, at: Moment, note: Mapping[str, object]
  ) -> None:
    if not at.new.counts_steps or note['reason'] != 'steps':
      return
    live = [x for x in at.new.islands.values() if x.status == s.LIVE]
    have_ended = all(x.report.draining or x.report.closing for x in live)
    if self.settings.shares_budget and have_ended:
      return  # An earlier syncer has begun the final rounds, or the data has ended.
    steps = sum(self._steps_of(at.new, x) for x in self.books.lives)
    if steps < self.settings.budget and not self.settings.epochs:
      self.fail(f'the run drains after {steps} of {self.settings.budget} steps')

  def _steps_of(self, state: s.SyncerState, life: Local) -> int:
    """Returns the most steps of one process that the syncer may count."""
    key = life.index, life.incarnation
    known = state.islands.get(life.index)
    if known and (known.incarnation, known.status) == (key[1], s.LIVE):
      return life.step - life.first
    newest = [_merged_until(life, self.theta)]
    for rnd in self.rounds.rounds.values():  # Closed rounds will be merged.
      member = rnd.members.get(life.index)
      c = member.contribution if member and rnd.closed else None
      if c is not None and c.incarnation == life.incarnation:
        newest.append(c.step)
    return max(newest) - life.first

  def syncer_sees_tape_written(self, at: Moment, event: a.TapeWritten) -> None:
    """No fragment may hold the whole budget while training goes on."""
    if not at.new.counts_steps or not event.key.startswith('merge:'):
      return
    steps = max(
      sum(upto - after for spans in x.values() for after, upto, _ in spans)
      for x in self.theta.entered
    )
    if (
      at.new.phase == s.OPEN
      and steps >= self.settings.budget
      and not self.settings.epochs
    ):
      self.fail(f'{steps} steps are merged and training goes on')
    counted = at.new.steps.steps_made - at.new.steps.step_offset
    if at.new.phase == s.OPEN and steps > counted:
      self.fail(f'{steps} steps are merged and only {counted} are counted')


class DrainNeedsNoSteps(WorkChecker):
  """An island that was told of the drain dispatches no further step."""

  def __init__(self, settings: Settings, books: Books, rounds: RoundBook):
    super().__init__(settings, books, rounds)
    self._told: set[int] = set()  # By life.

  def island_gets_drain(self, at: Moment, message: m.Drain) -> None:
    if message.syncer_incarnation < at.old.syncer_incarnation:
      return
    if message.incarnation != at.old.incarnation:
      return
    if message.draining:
      self._told.add(at.life)
    else:
      self._told.discard(at.life)

  def island_does_step_plan(self, at: Moment, plan: a.StepPlan) -> None:
    if at.life in self._told and not (plan.wait or plan.stop):
      self.fail(f'{at.who} goes on after step {plan.step} during the drain')


class LostStepsAreRepeated(WorkChecker):
  """A crash does not shorten a run in lock step."""

  def island_does_begin(self, at: Moment, action: a.Begin) -> None:
    settings, state = self.settings, at.new
    if settings.mode != LOCK_STEP:
      return
    if settings.shares_budget and action.start.stop_step < 0:
      return  # `BudgetIsKept` checks the end of such a run.
    left = state.stop_step - state.boundary
    done = max(
      action.start.global_step, action.start.next_slot * settings.stride
    )
    # An island that never crashes does not repeat rejected steps either.
    merged = sum(
      _merged_until(x, self.theta) - x.first
      for x in self.books.lives
      if x.index == state.island
    )
    if max(done, merged) + left < settings.steps:
      self.fail(f'{at.who} starts at step {done} with only {left} steps to go')


class SchedulesFollowTheTokens(WorkChecker):
  """A token budget does not end a run whose schedules are still near their start."""

  def __init__(self, settings: Settings, books: Books, rounds: RoundBook):
    super().__init__(settings, books, rounds)
    self._fraction = 0.0  # The most with which any island has taken a step.

  def island_does_step_plan(self, at: Moment, plan: a.StepPlan) -> None:
    del at
    if plan.progress is not None:
      self._fraction = max(self._fraction, plan.progress.fraction)

  def syncer_notes_draining(
    self, at: Moment, note: Mapping[str, object]
  ) -> None:
    # The last merge of a short run can hold most of its tokens.
    is_long = at.new.merges >= 4 * self.settings.fragments
    if note['reason'] == 'token_budget' and is_long and self._fraction < 0.5:
      self.fail(f'the budget is spent at a progress of {self._fraction:.2f}')


CHECKERS = (
  BudgetIsKept,
  DrainNeedsNoSteps,
  LostStepsAreRepeated,
  SchedulesFollowTheTokens,
)
