"""Nothing is merged twice, nothing is forgotten, and the counts say so."""

import math
import statistics
from typing import Any

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.settings import EACH
from diloco_jax.protocol.settings import Settings
from diloco_jax.protocol.syncer import state as s
from diloco_jax.runtimes.virtual.engine.observer import Checker
from diloco_jax.runtimes.virtual.engine.observer import Moment
from diloco_jax.simulation.checks import round_history
from diloco_jax.simulation.checks import step_history as sp
from diloco_jax.simulation.checks.round_history import RoundBook
from diloco_jax.simulation.checks.step_history import Books
from diloco_jax.simulation.checks.step_history import Given
from diloco_jax.simulation.checks.step_history import Local


class WorkChecker(Checker):
  """A checker that reads the books."""

  def __init__(self, settings: Settings, books: Books, rounds: RoundBook):
    self.settings = settings
    self.books = books
    self.theta = books.theta
    self.rounds = rounds


class StepsEnterOnce(WorkChecker):
  """An (island, incarnation, fragment, inner step) enters Θ at most once."""

  def syncer_writes_merge(self, at: Moment, line: dict[str, Any]) -> None:
    del at
    p = line['fragment']
    for island, incarnation, number, *_ in line['inputs']:
      given = self.books.given.get((island, incarnation, p, number))
      if given is None:
        self.fail(f'{line["key"]} merges capture {number} of {island}, unknown')
      twice = self.theta.inside(p, given.spans)
      if twice is not None:
        self.fail(
          f'{line["key"]} merges steps {twice[1] + 1}..{twice[2]} of island '
          f'{island}.{incarnation} into fragment {p} a second time'
        )


class NothingIsOfferedTwice(WorkChecker):
  """What an island holds beyond its anchor is not in that anchor already."""

  def island_does_step_plan(self, at: Moment, plan: a.StepPlan) -> None:
    for order in plan.adopt:
      local = self.books.local(at)
      p = order.fragment
      twice = self.theta.inside(p, local.pending(p), order.version)
      if twice is not None:
        self.fail(
          f'{at.who} adopted {tuple(order.version)} of fragment {p} and still '
          f'offers steps {twice[1] + 1}..{twice[2]}, which are in it'
        )


class CountersAreTrue(WorkChecker):
  """Counters and contributions tell the steps and tokens that are there."""

  def _check_pending(self, at: Moment, p: int) -> None:
    pending = self.books.local(at).pending(p)
    held = at.new.held[p]
    steps = at.new.boundary - held.step0
    tokens = at.new.tokens - held.tokens0
    there = sp.count(pending), self.books.tokens(pending)
    if (steps, tokens) != there:
      self.fail(
        f'{at.who} counts {steps} steps and {tokens} tokens pending in '
        f'fragment {p}; there are {there[0]} and {there[1]}'
      )

  def island_does_step_plan(self, at: Moment, plan: a.StepPlan) -> None:
    for order in (*plan.adopt, *plan.capture):
      self._check_pending(at, order.fragment)

  def island_sends_contribution(self, at: Moment, c: m.Contribution) -> None:
    self._check_pending(at, c.fragment)
    key = c.island, c.incarnation, c.fragment, c.capture.number
    given = self.books.given.get(key)
    if given is None:
      self.fail(f'{at.who} contributes a capture that it never made: {key}')
    elif told(c) != told_by(given):
      self.fail(
        f'{at.who} says (steps, tokens, base, step) {told(c)} of capture '
        f'{key}; it holds {told_by(given)}'
      )


def told(c: m.Contribution) -> tuple[Any, ...]:
  return c.c_steps, c.c_tokens, c.base, c.step


def told_by(given: Given) -> tuple[Any, ...]:
  return sp.count(given.spans), given.tokens, given.base, given.step


class MergesAreWhatWasGiven(WorkChecker):
  """A merge sums its round's contributions, in island-id order, no others."""

  def syncer_does_merge(self, at: Moment, merge: a.Merge) -> None:
    rnd = self.rounds.rounds.get(merge.round)
    if rnd is None or not rnd.closed:
      self.fail(f'{merge.round} is merged and has not closed')
    islands = [x.island for x in merge.inputs]
    if islands != sorted(set(islands)):
      self.fail(f'{merge.round} is summed in the order {islands}')
    given = sorted(rnd.having(round_history.IN))
    if sorted(islands) != given:
      self.fail(f'{merge.round} merges {islands}; {given} contributed')
    weights, scale = self._weights(at.new, rnd, islands)
    for x, weight in zip(merge.inputs, weights, strict=True):
      c = rnd.members[x.island].contribution
      assert c is not None
      weight /= self._staleness(merge.parent, c.base)
      if x.handle != c.payload or not math.isclose(x.weight, weight):
        self.fail(f'{merge.round}: {x} is not the contribution of {x.island}')
    scale *= sum(x.weight for x in merge.inputs) / sum(weights)
    if not math.isclose(merge.scale, scale):
      self.fail(f'{merge.round} is scaled by {merge.scale}, not {scale}')

  def _weights(
    self, state: s.SyncerState, seen: round_history.Round, islands: list[int]
  ) -> tuple[list[float], float]:
    """Returns the weights and the scale of a merge, apart from staleness."""
    said = state.rounds[seen.id]
    boosts = [self._boost(state, seen, k) for k in islands]
    by_norms = max(boosts) > 1
    averages = self.settings.averages and not by_norms
    plain, lengths, busy = [], [], []
    for k in islands:
      c = seen.members[k].contribution
      assert c is not None
      factor, length = self._correction(said, seen, c, averages)
      plain.append(factor * c.c_tokens**2 / c.c_steps)
      lengths.append(length)
      usual = said.usual_steps or self.settings.period
      busy.append(plain[-1] * min(c.c_steps, usual))
    weights = [w * x for w, x in zip(plain, boosts, strict=True)]
    if not by_norms:
      return weights, min(1.3, statistics.fmean(lengths, weights) ** -0.5)
    excess = max(1.0, (sum(weights) / sum(plain) - 1) / 0.25)
    weights = [
      w + (x - w) / excess for w, x in zip(plain, weights, strict=True)
    ]
    norms = [seen.members[k].norm for k in islands]
    if self.settings.own_merge or not any(norms):
      return weights, 1.0
    return weights, statistics.fmean(norms, busy) / statistics.fmean(
      norms, weights
    )

  def _boost(
    self, state: s.SyncerState, seen: round_history.Round, island: int
  ) -> float:
    """Returns the factor that gives each site its weight to the power 0.3."""
    if not self.settings.epochs:
      return 1.0
    totals: dict[str, float] = {}
    for k in seen.having(round_history.IN):
      c, key = seen.members[k].contribution, state.ledger.accounts[k].key
      totals[key] = totals.get(key, 0.0) + c.c_tokens**2 / c.c_steps
    share = totals[state.ledger.accounts[island].key] / max(totals.values())
    return float(share**0.3 / share)

  def _correction(
    self,
    said: s.Round,
    seen: round_history.Round,
    c: m.Contribution,
    averages: bool,
  ) -> tuple[float, float]:
    """Returns a factor of the weight, and the length that the scale makes up."""
    given = [seen.members[x] for x in seen.having(round_history.IN)]
    steps = [x.contribution.c_steps for x in given if not x.carried]
    if self.settings.pools and said.usual_steps not in (
      *steps,
      self.settings.period,
    ):
      self.fail(f'{said.id} takes {said.usual_steps} steps for usual: {steps}')
    trust = next(x.trust for x in said.members if x.island == c.island)
    if trust < 1 and seen.members[c.island].norm <= 3 * min(
      x.norm for x in given
    ):
      self.fail(f'{said.id} distrusts the ordinary update of {c.island}')
    if not self.settings.pools:
      return trust, 1.0
    length = c.c_steps / said.usual_steps
    if 1.5 < length < 2.25:
      return trust * (1.5 / length) ** 4, 1.0
    if averages and 1.5 < 1 / length < 2.25:
      return trust / (1.5 * length), (1.5 * length) ** 2
    if length > 1.5:
      return trust / length**2, 1.0
    if 1.5 * length < 1 and averages:
      return trust / length**0.5, length
    return trust, 1.0

  def _staleness(self, version: m.Version, base: m.Version) -> float:
    """What a contribution's weight is divided by."""
    behind = max(0, version.merges - base.merges)
    return float((1 + behind) ** self.settings.staleness_power)

  def syncer_writes_merge(self, at: Moment, line: dict[str, Any]) -> None:
    del at
    key = line['key']
    rnd = self.rounds.rounds[line['round']]
    if rnd.merge is None:
      self.fail(f'{key} tells of a merge that was not made')
    inputs = {x[0]: x for x in line['inputs']}
    if list(inputs) != [x.island for x in rnd.merge.inputs]:
      self.fail(f'{key} tells of {list(inputs)}, merged was {rnd.merge}')
    for island, incarnation, number, *said in inputs.values():
      given = self.books.given.get((island, incarnation, rnd.fragment, number))
      if given is None:
        continue  # StepsEnterOnce says so
      count = sp.count(given.spans)
      weight = next(x.weight for x in rnd.merge.inputs if x.island == island)
      there = [count, given.tokens, weight, given.step]
      if said != there:
        self.fail(f'{key} says {said} of island {island}, not {there}')


class BasesAreFresh(WorkChecker):
  """No merge uses a base of another timeline, or one that is too old."""

  def syncer_does_inspect(self, at: Moment, action: a.Inspect) -> None:
    c = self.rounds.received[action.handle]
    p = c.fragment
    newest = self.theta.newest(p)
    if newest is None:
      self.fail(f'a contribution to fragment {p} before there is a Θ')
    known = self.books.given.get((c.island, c.incarnation, p, c.capture.number))
    if known is None or told(c) != told_by(known):
      self._refuse(c, 'was altered on its way and is accepted')
    if c.fingerprint != self.settings.fingerprint:
      self._refuse(c, 'has another layout')
    if c.incarnation != at.old.islands[c.island].incarnation:
      self._refuse(c, 'is of an incarnation that is over')
    if c.base.incarnation != at.new.incarnation or c.base > newest:
      self._refuse(c, f'is relative to {tuple(c.base)}, of another timeline')
    last = self.theta.last[p].get(c.island)
    if last is not None and last.given.incarnation == c.incarnation:
      if c.base < last.version or c.capture.number <= last.given.number:
        self._refuse(
          c,
          f'is relative to {tuple(c.base)}; its last merge made '
          f'{tuple(last.version)}',
        )
    self._check_staleness(at, c, newest)

  def _refuse(self, c: m.Contribution, why: str) -> None:
    who = f'the contribution of island {c.island}.{c.incarnation} to {c.round}'
    self.fail(f'{who} {why}')

  def _check_staleness(
    self, at: Moment, c: m.Contribution, newest: m.Version
  ) -> None:
    limit = self.settings.staleness_max
    if limit < 0:
      return
    behind: float = newest.merges - c.base.merges
    declined = at.new.fragments[c.fragment].declined.get(c.island, ())
    behind -= sum(x > c.base.merges for x in declined)
    if self.settings.mode == EACH:
      live = sum(
        x.id >= 0 and x.status == s.LIVE for x in at.old.islands.values()
      )
      behind /= max(1, live)
    if behind > limit:
      self._refuse(c, f'is {behind} versions behind, at most {limit}')


class BooksBalance(WorkChecker):
  """Trained = merged + lost + pending, per fragment and in whole samples."""

  def __init__(self, settings: Settings, books: Books, rounds: RoundBook):
    super().__init__(settings, books, rounds)
    self._total = sum(settings.sizes)
    self._carried: dict[int, tuple[list[sp.Spans], int]] = {}

  def island_does_begin(self, at: Moment, action: a.Begin) -> None:
    del action
    local = self.books.local(at)
    spans = [local.pending(p) for p in range(self.settings.fragments)]
    carried = sum(
      size * self.books.tokens(x)
      for size, x in zip(self.settings.sizes, spans, strict=True)
    )
    self._carried[local.number] = spans, carried
    if at.new.carried != carried:
      self.fail(
        f'{at.who} carries {at.new.carried} token_params, not {carried}'
      )

  def island_sends_report(self, at: Moment, report: m.Report) -> None:
    local = self.books.locals.get((at.who, at.life)) or self.books.local(at)
    tokens = local.tokens
    _, carried = self._carried.get(local.number, ((), 0))
    made = tokens[report.step - local.first]
    trained = (made - tokens[0]) * self._total + carried
    if report.tokens != made or report.trained_token_params != trained:
      self.fail(
        f'{at.who} reports {report.trained_token_params} token_params trained '
        f'at step {report.step}; it has trained {trained}'
      )

  def island_sends_leave(self, at: Moment, message: m.Leave) -> None:
    """The books of a whole life, where nothing of it is on its way."""
    del message
    local = self.books.local(at)
    if local.number not in self._carried or local.lost_versions:
      return
    newest = max(k[1] for k in self.books.locals if k[0] == at.who)
    if newest != at.life or local.kept:
      return
    for p, anchor in enumerate(local.anchor):
      last = self.theta.last[p].get(local.index)
      if anchor is None or anchor not in self.theta.place[p]:
        return
      if last is not None and last.version > anchor:
        return
    carried, _ = self._carried[local.number]
    lost = sum(
      size * self._lost(local, p, carried[p])
      for p, size in enumerate(self.settings.sizes)
    )
    if at.new.lost != lost:
      self.fail(f'{at.who} says it lost {at.new.lost} token_params, not {lost}')

  def _lost(self, local: Local, p: int, carried: sp.Spans) -> int:
    """Tokens of steps that are neither in Θ nor pending."""
    left = (*carried, (local.number, local.first, local.step))
    left = sp.without(left, local.pending(p))
    for life in {x[0] for x in left}:
      inside = tuple(
        (life, after, upto)
        for after, upto, _ in self.theta.entered[p].get(life, ())
      )
      left = sp.without(left, inside)
    return self.books.tokens(left)

  def syncer_sees_tape_written(self, at: Moment, event: a.TapeWritten) -> None:
    if not event.key.startswith(('merge:', 'recovered:')):
      return
    said = at.new.totals.merged_token_params, at.new.merges
    there = self.theta.merged_total, self.theta.merges
    if said != there:
      self.fail(
        f'after {event.key} the syncer counts (token_params, merges) {said}; '
        f'in Θ are {there}'
      )

  def syncer_notes_island_total(self, at: Moment, note: dict[str, Any]) -> None:
    del at
    trained, merged, lost, pending = (
      note[f'{x}_token_params']
      for x in ('trained', 'merged', 'lost', 'pending')
    )
    who = f'island {note["island"]}.{note["incarnation"]}'
    if trained != merged + lost + pending or min(merged, lost, pending) < 0:
      self.fail(f'{who}: {trained} trained = {merged} + {lost} + {pending}')
    inside = self.theta.merged.get((note['island'], note['incarnation']), 0)
    if merged != inside:
      self.fail(f'{who}: {merged} token_params merged, in Θ are {inside}')


CHECKERS = (
  StepsEnterOnce, NothingIsOfferedTwice, CountersAreTrue,
  MergesAreWhatWasGiven, BasesAreFresh, BooksBalance,
)  # fmt: skip
