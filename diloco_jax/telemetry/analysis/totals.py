"""The totals of a run, for the summary, the status page and the terminal."""

import collections
from typing import Any

from diloco_jax.protocol.settings import TRACE_ENDED
from diloco_jax.protocol.syncer import guard
from diloco_jax.protocol.syncer import tape_reader
from diloco_jax.telemetry.analysis import accounting
from diloco_jax.telemetry.analysis import contributions
from diloco_jax.telemetry.analysis import faults
from diloco_jax.telemetry.analysis import goodput
from diloco_jax.telemetry.analysis import live_islands
from diloco_jax.telemetry.analysis import sites
from diloco_jax.telemetry.analysis import vacancies

Row = dict[str, Any]

TIMELY_PERIODS = 2  # A contribution with more steps than this is late.
_STALLED_ROUNDS = 3


class Mean:
  """Of what was added."""

  def __init__(self) -> None:
    self._sum = self._count = 0

  def add(self, value: int) -> None:
    self._sum += value
    self._count += 1

  @property
  def value(self) -> float | None:
    """None before there is a value."""
    return self._sum / self._count if self._count else None


class Totals:
  """Sums over the tape and the rows of islands."""

  def __init__(self) -> None:
    self._sizes: dict[int, list[int]] = {}  # of each shard's fragments
    self.merges = 0
    self.resumes = 0  # Of a run in virtual time.
    self.refusals: collections.Counter[str] = collections.Counter()
    self.rounds_closed: collections.Counter[str] = collections.Counter()
    # By shard and fragment, the rounds since its last merge in which all updates
    # were rejected, and the last reason.
    self._rejected: dict[tuple[int, int], tuple[int, str]] = {}
    self._live, self._participating = Mean(), Mean()
    self._committed = Mean()
    self._merged = 0  # token_params
    self._abandoned = 0  # Of those, what a resume of one program has undone.
    self._timely = 0  # Steps times parameters.
    self._period = 0
    self.first_step = 0  # A branch continues these two counts of its parent.
    self.first_tokens = 0
    self.accounts: dict[int, accounting.Accounts] = {}  # of each shard
    self._steps: dict[tuple[int, Any], int] = {}
    self._tokens: dict[int, int] = {}
    self._evaluation: Row = {}
    self.sites = sites.Sites()
    self._finished: Row | None = None
    self.live_islands = live_islands.LiveIslands()
    self.timing = goodput.Goodput()
    self.contributions = contributions.Contributions()
    self.vacancies = vacancies.Vacancies()

  def on_tape(self, line: Row) -> None:
    """A decision of the syncer, or of its shard `shard`."""
    kind, shard = line['kind'], line.get('shard', 0)
    if not shard:
      self.timing.on_tape(line)
      self.contributions.on_tape(line)
      self.sites.on_tape(line)
      self.vacancies.on_tape(line)
      self.live_islands.on_tape(line)
    if kind == 'merge':
      self.merges += 1
      self._rejected.pop((shard, line['fragment']), None)
      self._committed.add(len(line['inputs']))
      tokens = sum(x[4] for x in line['inputs'])
      size = self._sizes[shard][line['fragment']]
      self._merged += tokens * size
      most = TIMELY_PERIODS * self._period
      lengths = (steps for _, _, _, steps, *_ in line['inputs'])
      self._timely += size * sum(x for x in lengths if x <= most)
      self.contributions.on_merge(line, size)
    elif kind == 'round_closed':
      self.rounds_closed[line['reason']] += 1
      self._count_rejected_round(shard, line)
      self._live.add(line['live'])
      self._participating.add(line['participating'])
    elif kind == 'refused':
      self.refusals[line['reason']] += 1
    elif kind == 'resumed':
      self.resumes += 1
    elif kind == 'finished' and not shard:
      self._finished = line
    elif kind == 'run_started':
      self._sizes[shard] = line['sizes']
      self._period = line.get('period', 0)
      self._abandoned += line.get('abandoned_token_params', 0)
      if not shard:
        self._finished = None  # it is taken up again
        self.first_step = line.get('first_step', 0)
        self.first_tokens = line.get('first_tokens', 0)
    if shard not in self.accounts:
      self.accounts[shard] = accounting.Accounts()
    self.accounts[shard].on_tape(line)

  def _count_rejected_round(self, shard: int, line: Row) -> None:
    reasons = [x for _, x in line.get('left_out', ()) if x in guard.OFFENCES]
    if reasons and line['reason'] == 'empty':
      key = shard, line['fragment']
      rounds, _ = self._rejected.get(key, (0, ''))
      self._rejected[key] = rounds + 1, reasons[0]

  def stalled_fragments(self) -> list[Row]:
    """Returns the fragments whose newest rounds have rejected every update."""
    return [
      {'shard': shard, 'fragment': fragment, 'rounds': rounds, 'reason': reason}
      for (shard, fragment), (rounds, reason) in sorted(self._rejected.items())
      if rounds >= _STALLED_ROUNDS
    ]

  def on_row(self, island: int, row: Row) -> None:
    """A metrics row of an island."""
    self.timing.on_row(island, row)
    tokens = self._tokens.get(island, 0) + (row.get('row_tokens') or 0)
    self._tokens[island] = tokens
    steps = accounting.steps_of(row)
    if not steps:
      return
    key = (island, row.get('incarnation'))
    self._steps[key] = self._steps.get(key, 0) + steps

  def on_evaluation(self, row: Row) -> None:
    """A measurement of Θ."""
    if 'site' in row:
      self.sites.on_evaluation(row)
    else:
      self._evaluation = accounting.newer_evaluation(self._evaluation, row)

  @property
  def evaluation(self) -> Row:
    """The newest evaluation on the run's data, or else the sites' mean."""
    return self._evaluation or self.sites.evaluation()

  def values(self) -> dict[str, Any]:
    """By name; None where unknown."""
    return {
      'status': self.status,
      'merges': self.merges,
      **self.work(),
      'eval_loss': self.evaluation.get('eval_loss'),
      'eval_accuracy': self.evaluation.get('eval_accuracy'),
      **self.rounds(),
    }

  def rounds(self) -> dict[str, Any]:
    """Returns who took part in the rounds, and how these ended."""
    return {
      'islands_live': self._live.value,
      'islands_participating': self._participating.value,
      'islands_committed': self._committed.value,
      'refusals': dict(sorted(self.refusals.items())),
      'rounds_closed': dict(sorted(self.rounds_closed.items())),
    }

  @property
  def status(self) -> str:
    """`running` until the tape says how it ended."""
    if self._finished and self.sites.is_mostly_unread:
      return 'incomplete'
    return status_of(self._finished) if self._finished else 'running'

  def timely_share(self, steps: int | None) -> float | None:
    """Returns the share of the run's inner steps that was merged on time."""
    parameters = sum(sum(sizes) for sizes in self._sizes.values())
    if not steps or not parameters:
      return None
    # Steps are merged a second time if a crash has lost their first merge.
    return min(1.0, self._timely / parameters / steps)

  def by_incarnation(self) -> accounting.IslandTotals:
    return accounting.island_totals(x for _, x in sorted(self.accounts.items()))

  @property
  def is_closed(self) -> bool:
    """Whether the first shard has logged the final totals."""
    return bool(self.accounts) and self.accounts[min(self.accounts)].is_closed

  def work(self) -> dict[str, Any]:
    """Returns the steps and the tokens, including those that were repeated."""
    parameters = sum(sum(sizes) for sizes in self._sizes.values())
    trained: float | None = sum(self._tokens.values())
    merged = self._merged - self._abandoned
    lost = accounting.per_parameter(self._abandoned or None, parameters)
    if lost:  # A killed program may not have written its last rows.
      trained = max(trained or 0, self._merged / parameters)
    pending = discarded = None
    whole = self.by_incarnation()
    if self.is_closed:
      books = accounting.token_params(whole)
      missing = accounting.unreported_token_params(
        whole, self._tokens, parameters
      )
      trained = accounting.per_parameter(books.trained + missing, parameters)
      lost = accounting.per_parameter(books.lost + missing, parameters)
      pending = accounting.per_parameter(books.pending, parameters)
      discarded = accounting.per_parameter(books.overlap_discarded, parameters)
      merged = books.merged
    steps = {key: line['steps'] for key, line in whole.items()}
    merged += self.first_tokens * parameters
    if trained is not None:
      trained += self.first_tokens
    return {
      'inner_steps_total': sum({**steps, **self._steps}.values()),
      'tokens_trained': trained and round(trained),
      **_whole(
        tokens_merged=accounting.per_parameter(merged, parameters),
        tokens_lost=lost,
        tokens_pending=pending,
      ),
      'tokens_overlap_discarded': discarded and round(discarded),
    }


def _whole(**parts: float | None) -> dict[str, int | None]:
  """Rounds the parts of a total so that they still add up to it."""
  total, rounded = 0.0, dict[str, int | None].fromkeys(parts)
  for name, x in parts.items():
    if x is not None:
      rounded[name] = round(total + x) - round(total)
      total += x
  return rounded


def status_of(finished: Row) -> str:
  """Returns the status of a run, given its `finished` line."""
  if finished['reason'] in (*tape_reader.DONE, TRACE_ENDED):
    return 'ok'
  return 'failed' if faults.is_bad_leave(finished['reason']) else 'interrupted'
