"""What a run's figures mean: steps, time, tokens, traffic.

Functions of tape lines and metrics rows. Sums of tokens stay exact integers
(token_params: tokens times parameters, summed over fragments) until one last
division by the number of parameters.
"""

from collections.abc import Container, Iterable, Iterator, Mapping
import statistics
from typing import Any, NamedTuple

from diloco_jax.telemetry import samples

Row = Mapping[str, Any]
IslandTotals = Mapping[samples.Who, Row]  # The newest `island_total` lines.

GAP_STEPS = 10  # median steps without a step anywhere before it is downtime


# Steps and time.


def steps_of(row: Row) -> int:
  """Inner steps that a metrics row covers."""
  return int(row.get('steps') or 0)


class Periods:
  """Accumulates the effective H: the median island's steps between two merges.

  For an island and a fragment, that is the mean rise of the island's reported step from
  one merge to the next. The mean over fragments follows, and then the median over
  islands. The merges that drain a run are left out, and so are spans in which the
  island was away or restarted. With `each`, every round is one island's own.
  """

  def __init__(self) -> None:
    self.each = False
    self._before: dict[int, dict[int, int]] = {}  # By fragment and island.
    # The sum and the number of the rises, by island and fragment.
    self._rises: dict[int, dict[int, tuple[int, int]]] = {}
    # A crashed island is listed until its lease lapses, with a constant step.
    # These were its sums when it last contributed, where they have changed.
    self._confirmed: dict[int, dict[int, tuple[int, int]]] = {}

  def on_tape(self, line: Row) -> None:
    if line['kind'] in ('admitted', 'lapsed'):
      for steps in self._before.values():
        steps.pop(line['island'], None)
      if confirmed := self._confirmed.pop(line['island'], None):
        self._rises[line['island']].update(confirmed)
    if line['kind'] != 'merge' or line.get('drain'):
      return
    fragment = line['fragment']
    steps = dict(line['steps'])
    own = {contribution[0] for contribution in line['inputs']}
    if self.each:
      steps = {key: step for key, step in steps.items() if key in own}
    last = self._before.get(fragment, {})
    for island, step in steps.items():
      if island in last and step >= last[island]:
        rises = self._rises.setdefault(island, {})
        total, count = rises.get(fragment, (0, 0))
        rises[fragment] = total + step - last[island], count + 1
        if island not in own:
          self._confirmed.setdefault(island, {}).setdefault(
            fragment, (total, count)
          )
    for island in own & self._confirmed.keys():
      del self._confirmed[island]
    self._before[fragment] = {**last, **steps} if self.each else steps

  def median(self, slow: Container[int] = ()) -> float | None:
    by_island = (
      [total / count for total, count in rises.values() if count]
      for island, rises in self._rises.items()
      if island not in slow
    )
    means = [statistics.fmean(x) for x in by_island if x]
    return statistics.median(means) if means else None


# Tokens.


class TokenParams(NamedTuple):
  """Exact sums over a run; trained = merged + lost + pending."""

  trained: int
  merged: int
  lost: int  # by overwriting, and what died with its island
  pending: int  # of islands that were alive at the end
  overlap_discarded: int  # the part of lost that overwriting dropped


def per_parameter(token_params: int | None, parameters: int) -> float | None:
  """Tokens: the one division; an integer where it leaves no rest."""
  if token_params is None or not parameters:
    return None
  whole, rest = divmod(token_params, parameters)
  return token_params / parameters if rest else whole


def token_params(totals: IslandTotals) -> TokenParams:
  """The books of a finished run."""
  trained = merged = lost = pending = discarded = 0
  for line in totals.values():
    trained += line['trained_token_params']
    merged += line['merged_token_params']
    discarded += line['lost_token_params']
    lost += line['lost_token_params']
    # What a dead island had not given is given by nobody.
    if line['alive']:
      pending += line['pending_token_params']
    else:
      lost += line['pending_token_params']
  return TokenParams(trained, merged, lost, pending, discarded)


def unreported_token_params(
  totals: IslandTotals, tokens: Mapping[int, int], parameters: int
) -> int:
  """Returns the lost tokens that only metrics rows tell of, times the parameters."""
  missing = {island: x * parameters for island, x in tokens.items()}
  for (island, _), line in totals.items():
    missing[island] = missing.get(island, 0) - line['trained_token_params']
  return sum(max(0, x) for x in missing.values())


def repeated(
  totals: IslandTotals,
  read: samples.Reading,
  reached: Mapping[tuple[int, int | None], tuple[int, int]],
) -> int | None:
  """Returns the tokens of samples that were trained on more than once.

  Args:
    totals: The final totals of each incarnation.
    read: The samples of each incarnation.
    reached: The step and the tokens in each incarnation's last metrics row.
  """
  if not read.accounts:
    return None
  steps = {}
  all_samples = all_tokens = 0
  for key, account in read.accounts.items():
    # Both count from the first incarnation on.
    step, tokens = read.first_steps.get(key, account.step), 0
    if key in totals:
      step, tokens = totals[key]['steps'] + step, totals[key]['tokens']
    if key in reached and reached[key][0] > step:
      step, tokens = reached[key]
    steps[key] = step
    if tokens and account.batch:
      all_samples += step * account.batch
      all_tokens += tokens
  return round(read.repeats(steps) * all_tokens / max(1, all_samples))


# A syncer logs all totals when a run ends. It also logs those of its oldest
# incarnations right after an `ended` line, in order to forget them.
_OPEN, _ENDED, _EVICTING, _CLOSED = range(4)


def _state_after(state: int, kind: str) -> int:
  """Returns the state after a line, which is _CLOSED once totals are final."""
  if kind == 'run_started':
    return _OPEN
  if state == _CLOSED or (state == _EVICTING and kind == 'finished'):
    return _CLOSED
  if kind == 'island_total':
    return _CLOSED if state == _OPEN else _EVICTING
  return _ENDED if kind == 'ended' else _OPEN


class Accounts:
  """The token accounting of one syncer shard, by island and incarnation."""

  def __init__(self) -> None:
    self.merged: dict[tuple[int, int], int] = {}  # According to the merges.
    self.totals: dict[tuple[int, int], Row] = {}
    self._started: Row = {}
    self._syncers: set[int | None] = set()
    self._state = _OPEN

  @property
  def is_closed(self) -> bool:
    """Whether the last syncer has logged the final totals."""
    return self._state == _CLOSED

  def on_tape(self, line: Row) -> None:
    kind = line['kind']
    self._state = _state_after(self._state, kind)
    if kind == 'merge':
      size = self._started['sizes'][line['fragment']]
      for x in line['inputs']:
        key = x[0], x[1]
        self.merged[key] = self.merged.get(key, 0) + x[4] * size
    elif kind == 'island_total':
      self.totals[line['island'], line['incarnation']] = line
    elif kind == 'run_started':
      self._started = line
      self._syncers.add(line.get('incarnation'))

  def problems(self) -> Iterator[str]:
    """Yields a sentence for each inconsistency."""
    for (island, incarnation), line in sorted(self.totals.items()):
      who = f'island {island}, incarnation {incarnation}'
      trained, merged, lost, pending = (
        line[f'{name}_token_params']
        for name in ('trained', 'merged', 'lost', 'pending')
      )
      if trained != merged + lost + pending:
        yield (
          f'{who}: trained {trained} is not merged {merged} + lost {lost}'
          f' + pending {pending} token_params'
        )
      if min(merged, lost, pending) < 0:
        yield f'{who}: merged, lost or pending is negative'
      on_tape = self.merged.get((island, incarnation), 0)
      # A restarted syncer may have had to give up merges that are on the tape.
      if merged > on_tape or (merged < on_tape and len(self._syncers) <= 1):
        yield (
          f'{who}: merged {merged} token_params, its merges on the tape hold'
          f' {on_tape}'
        )
    if self.is_closed:
      for island, incarnation in sorted(
        self.merged.keys() - self.totals.keys()
      ):
        yield f'island {island}, incarnation {incarnation}: merges, but no total'


def island_totals(shards: Iterable[Accounts]) -> IslandTotals:
  """Returns the totals of each incarnation, over the fragments of all shards."""
  found: dict[samples.Who, dict[str, Any]] = {}
  for accounts in shards:
    for who, line in accounts.totals.items():
      if who not in found:
        # A restarted syncer logs negative steps for an island that never reported.
        found[who] = {**line, 'steps': max(0, line['steps'])}
        continue
      for name, value in line.items():
        if name.endswith('_token_params'):
          found[who][name] += value
  return found


# Traffic.


class Counter:
  """The running total of a counter that starts anew with each process."""

  def __init__(self) -> None:
    self._before = 0.0
    self._last: float | None = None

  def add(self, value: float | None) -> None:
    if value is None:
      return
    if self._last is not None and value < self._last:
      self._before += self._last
    self._last = value

  @property
  def total(self) -> int | float | None:
    """None before the first value."""
    if self._last is None:
      return None
    total = self._before + self._last
    return int(total) if total == int(total) else total


# Evaluations.


def newer_evaluation[R: Row](last: R, row: R) -> R:
  """Returns the evaluation that counts; a final one yields to a later step."""
  is_later = row.get('global_step', 0) > last.get('global_step', 0)
  replaces = row.get('final') or is_later or not last.get('final')
  return row if 'eval_loss' in row and replaces else last
