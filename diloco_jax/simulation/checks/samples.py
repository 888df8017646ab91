"""Every sample has one owner at a time, enters a fragment once, is not lost.

What a step has read is known from what its island's trainer was told, not from
the ledger.
"""

import bisect
from collections import defaultdict
from collections.abc import Iterator, Mapping
import math
from typing import Any

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.settings import Settings
from diloco_jax.protocol.syncer import state as s
from diloco_jax.runtimes.virtual.engine.observer import Moment
from diloco_jax.simulation.checks import round_history
from diloco_jax.simulation.checks.round_history import RoundBook
from diloco_jax.simulation.checks.step_history import Books
from diloco_jax.simulation.checks.work import WorkChecker

Who = tuple[int, int]  # island, incarnation
Lane = tuple[str, int]  # The key of a data set, and one of its lanes.
Piece = tuple[Lane, float, float]  # lane, begin, end


class SamplesAreLeasedOnce(WorkChecker):
  """What an island gives back begins right after what it has in Θ."""

  def syncer_writes_admitted(self, at: Moment, line: dict[str, Any]) -> None:
    del at
    island, before = line['island'], line['incarnation'] - 1
    # Data parallelism keeps the unmerged steps of its checkpoint.
    keeps = self.settings.data_parallel and not line['from_anchors']
    if keeps and line['spent_step'] == line['first_step'] >= self._newest_step(
      island, before
    ):
      return
    self._check(island, before, line['spent_step'])

  def syncer_notes_samples_returned(
    self, at: Moment, line: dict[str, Any]
  ) -> None:
    del at
    self._check(line['island'], line['incarnation'], line['spent_step'])

  def _check(self, island: int, incarnation: int, spent_step: int) -> None:
    newest = self._newest_step(island, incarnation)
    unsure = self._unsure_steps(island, incarnation)
    if spent_step < newest or spent_step not in (newest, *unsure):
      self.fail(
        f'island {island}.{incarnation} gives back the samples after step '
        f'{spent_step}; its newest merged one is {newest}'
      )

  def _unsure_steps(self, island: int, incarnation: int) -> list[int]:
    """Steps of merges whose lines a dead syncer may have left on its disk."""
    return [
      share.step
      for made in self.books.unsure
      for share in made.shares
      if (share.island, share.incarnation) == (island, incarnation)
    ]

  def _newest_step(self, island: int, incarnation: int) -> int:
    newest = self.theta.newest_step(island, incarnation)
    for rnd in self.rounds.rounds.values():
      member = rnd.members.get(island)
      if (
        rnd.closed and member is not None and member.status == round_history.IN
      ):
        assert member.contribution is not None
        if member.incarnation == incarnation:
          newest = max(newest, member.contribution.step)
    return newest


class ReadingChecker(WorkChecker):
  """A checker that knows which samples each step has read."""

  def __init__(self, settings: Settings, books: Books, rounds: RoundBook):
    super().__init__(settings, books, rounds)
    # After which step it turned to which samples, and its batch.
    self._turns: dict[Who, list[tuple[int, m.SampleRange, int]]]
    self._turns = defaultdict(list)
    self._keys: dict[Who, str] = {}

  def island_does_begin(self, at: Moment, action: a.Begin) -> None:
    self._turn(at, action.start.samples)

  def island_does_step_plan(self, at: Moment, plan: a.StepPlan) -> None:
    if plan.samples is not None:
      self._turn(at, plan.samples)

  def _turn(self, at: Moment, samples: m.SampleRange) -> None:
    turn = at.new.boundary, samples, at.new.samples_per_step
    self._turns[at.new.island, at.new.incarnation].append(turn)
    self._keys[at.new.island, at.new.incarnation] = at.new.account.key

  def read(self, who: Who, after: int, upto: int) -> Iterator[Piece]:
    """The samples of the steps after one, up to another."""
    for step, (lane, _, begin, _), batch in reversed(self._turns[who]):
      if upto <= after or not batch:
        return
      if step < upto:
        first = max(after, step) - step
        yield (
          (self._keys[who], lane),
          begin + first * batch,
          begin + (upto - step) * batch,
        )
        upto = step


class SamplesEnterOnce(ReadingChecker):
  """A sample enters a fragment at most once, whoever was trained on it."""

  def syncer_starts(self, at: Moment) -> None:
    del at
    # Of each fragment, in order. A restart may have lost merges.
    self._inside: dict[int, list[Piece]] = {}

  def _pieces(self, life: int, after: int, upto: int) -> Iterator[Piece]:
    local = self.books.lives[life]
    return self.read((local.index, local.incarnation), after, upto)

  def syncer_writes_merge(self, at: Moment, line: dict[str, Any]) -> None:
    del at
    p = line['fragment']
    if p not in self._inside:
      self._inside[p] = sorted(
        piece
        for life, spans in self.theta.entered[p].items()
        for after, upto, _ in spans
        for piece in self._pieces(life, after, upto)
      )
    for island, incarnation, number, *_ in line['inputs']:
      given = self.books.given.get((island, incarnation, p, number))
      for span in given.spans if given else ():  # else StepsEnterOnce says so
        for piece in self._pieces(*span):
          self._enter(line, self._inside[p], piece)

  def _enter(
    self, line: dict[str, Any], inside: list[Piece], piece: Piece
  ) -> None:
    lane, begin, end = piece
    place = bisect.bisect(inside, piece)
    for other, low, high in inside[max(0, place - 1) : place + 1]:
      if other == lane and low < end and begin < high:
        self.fail(
          f'{line["key"]} merges samples from {max(low, begin)} on of lane '
          f'{lane} into fragment {line["fragment"]} a second time'
        )
    inside.insert(place, piece)


class NoSampleIsForgotten(ReadingChecker):
  """At the end each sample was spent by one step, or is in the ledger once."""

  def syncer_writes_exported(self, at: Moment, line: dict[str, Any]) -> None:
    del line
    ledger = at.old.ledger
    lanes = {'': self.settings.lanes} | {
      k: x.lanes for k, x in ledger.divisions.items()
    }
    ranges = [(key, x) for key in lanes for x in ledger.pool_of(key)]
    ranges += [(y.key, x) for y in ledger.accounts.values() for x in y.held]
    held = [
      ((key, x.lane), x.begin, math.inf if x.is_open else x.end)
      for key, x in ranges
    ]
    reached = {
      (key, k): 0.0 for key, count in lanes.items() for k in range(count)
    }
    ends = [(lane, math.inf, math.inf) for lane in reached]
    for lane, begin, end in sorted((*self._spent(at), *held, *ends)):
      if begin != reached[lane]:
        self.fail(
          f'samples of lane {lane} are accounted for up to {reached[lane]}, '
          f'and then from {begin} on'
        )
      reached[lane] = end

  def _spent(self, at: Moment) -> Iterator[Piece]:
    """What the steps have read that the tape calls spent."""
    counted: dict[int, tuple[Who, int]] = {}  # up to which step, by island
    for line in at.world.tape.lines:
      kind, island = line['kind'], line.get('island')
      if 'spent_step' in line and island in counted:
        who, step = counted[island]
        yield from self.read(who, step, line['spent_step'])
        counted[island] = who, max(step, line['spent_step'])
      if kind == 'admitted':
        counted[island] = (
          (island, line['incarnation']),
          line['first_step'] + line.get('repeats', 0),
        )
      elif kind == 'samples_returned':
        counted.pop(island, None)
      elif kind == 'samples_taken' and island not in counted:
        counted[island] = (island, line['incarnation']), line['step']


class EpochsAreKept(ReadingChecker):
  """No step begins beyond the epochs, and a present site leaves nothing unread."""

  def island_sees_steps_finished(
    self, at: Moment, event: a.StepsFinished
  ) -> None:
    data, who = at.new.data, (at.new.island, at.new.incarnation)
    if not data or not self.settings.epochs:
      return
    lanes = self._turns[who][-1][1].lanes
    for (_, lane), begin, _ in self.read(who, event.step - 1, event.step):
      if begin * lanes + lane >= self.settings.epochs * data.rows:
        self.fail(
          f'{at.who} reads sample {begin} of lane {lane}, beyond its epochs'
        )

  def syncer_notes_draining(
    self, at: Moment, note: Mapping[str, object]
  ) -> None:
    if not self.settings.epochs or note['reason'] != 'steps':
      return
    read: dict[str, set[tuple[int, int]]] = defaultdict(set)
    for life in self.books.lives:
      who = life.index, life.incarnation
      for (key, lane), begin, end in self.read(who, life.first, life.step):
        read[key].update((lane, k) for k in range(int(begin), int(end)))
    for index, account in at.new.ledger.accounts.items():
      if account.data and at.new.islands[index].status == s.LIVE:
        count = len(read[account.key])
        if count < self.settings.epochs * account.data.rows:
          self.fail(f'the run drains after {count} samples of {account.data}')


CHECKERS = (
  SamplesEnterOnce,
  SamplesAreLeasedOnce,
  NoSampleIsForgotten,
  EpochsAreKept,
)
