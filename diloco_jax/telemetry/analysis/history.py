"""Folds the logs of a run into what its summary, report and status page show.

The state grows by a few numbers for each restart, and not with the steps. Each
file is fed in its own order, and the shards' event logs in order of time.
"""

import collections
import math

import numpy as np

from diloco_jax.protocol import messages
from diloco_jax.telemetry import logs
from diloco_jax.telemetry import samples
from diloco_jax.telemetry import scalars
from diloco_jax.telemetry.analysis import accounting
from diloco_jax.telemetry.analysis import faults
from diloco_jax.telemetry.analysis import sketches
from diloco_jax.telemetry.analysis import totals
from diloco_jax.telemetry.event_log import shards
from diloco_jax.telemetry.jsonl import Row

LISTED_MAX = 200  # Rounds, and skipped steps of an island.
TRAFFIC = ('bytes_up', 'bytes_down', 'bulk_up', 'bulk_down')
_LOSSES = (
  3  # The rows whose median is an island's loss at the start or the end.
)
_AXES = ('t_s', 'line', 'global_step')
# The status page shows the newest of these beside the island that it concerns.
_EVENTS = ('joined', 'readmitted', 'lapsed', 'left', 'quarantined', 'refused')


class Island:
  """The metrics rows of one island, over all its incarnations."""

  def __init__(self) -> None:
    self.curves = sketches.Curves(
      *_AXES, 'step', 'row_tokens', 'loss', 'tokens_per_s', 'mfu', 'exchange_s',
      scalars.LEARNING_RATE, scalars.GRAD_NORM, scalars.TRAIN,
    )  # fmt: skip
    self.steps = 0
    self.steps_skipped = 0
    self.skipped: list[Row] = []
    self.last_step: Row = {}  # The newest row with steps.
    self.first_losses: list[float] = []
    self.last_losses: collections.deque[float] = collections.deque(
      maxlen=_LOSSES
    )
    self.step_times = sketches.Quantiles()
    self.exchange_times = sketches.Quantiles()
    self.longest_exchange_s: float | None = None
    self.finished = sketches.Timeline()  # Of every step.
    self._first_steps: dict[int | None, int] = {}  # By incarnation.

  def add(self, row: Row, line: int, joined_at: int) -> None:
    """Adds a row of an incarnation that joined at the global step `joined_at`."""
    self.steps_skipped += row.get('steps_skipped', 0)
    if 'skipped' in row:
      self.skipped += row['skipped'][: LISTED_MAX - len(self.skipped)]
    if (loss := row.get('loss')) is not None:
      self.last_losses.append(loss)
      if len(self.first_losses) < _LOSSES:
        self.first_losses.append(loss)
    if (exchange_s := row.get('exchange_s')) is not None:
      self.longest_exchange_s = max(self.longest_exchange_s or 0.0, exchange_s)
      self.exchange_times.add(exchange_s)
    if not (steps := accounting.steps_of(row)):
      return
    self.steps += steps
    t_s = row['t_s']
    if (step_s := row.get('step_time_s') or 0.0) > 0:
      self.step_times.add(step_s, steps)
    for back in range(steps - 1, 0, -1):
      earliest_s = min(self.last_step.get('t_s', -math.inf), t_s)
      self.finished.add(max(t_s - back * step_s, earliest_s))
    self.finished.add(t_s)
    self.last_step = row
    if (step := row.get('step')) is not None:
      first = self._first_steps.setdefault(row.get('incarnation'), step - steps)
      step += max(0, joined_at - first)
    self.curves.add(row | {'step': step, 'line': line})


class Rounds:
  """The rounds and merges of all shards."""

  def __init__(self) -> None:
    self.closed = sketches.Curves(
      *_AXES, 'live', 'participating', 'duration_s', 'grace_s'
    )
    # A merge has the field `island_K` with the value 1 for each contributor.
    self.merges = sketches.Curves()
    self.members: dict[str, int] = {}  # Those fields, with the value 0.
    self.left_out: collections.Counter[tuple[int, str]] = collections.Counter()
    self.newest: collections.deque[Row] = collections.deque(maxlen=LISTED_MAX)

  def on_closed(self, line: Row) -> None:
    self.closed.add(line)
    self.newest.append(line)
    for island, why in line['left_out']:
      self.left_out[island, why] += 1

  def on_merge(self, line: Row) -> None:
    islands = [x[0] for x in line['inputs']]
    merged = {f'island_{k}': 1 for k in islands}
    self.members |= dict.fromkeys(merged, 0)
    self.merges.add(
      self.members
      | merged
      | {x: line.get(x) for x in _AXES}
      | {'merged': len(islands)}
    )
    for closed in reversed(self.newest):
      if all(closed[x] == line[x] for x in ('round', 'fragment')):
        closed['islands'] = islands
        break


class Evaluations:
  """The held-out metrics on the run's data and on that of its sites."""

  def __init__(self) -> None:
    self.curves = sketches.Curves(*_AXES, 'final', scalars.EVAL)
    self.by_site: dict[str, sketches.Curves] = {}
    self.best: Row = {}
    self.sample: Row = {}  # The newest row with a generated text.
    self.last: Row = {}  # Of the run's data if there is any, or else of a site.
    # The time of each recovery that went back, and the step that it went back to.
    self.rewinds: list[tuple[float, int]] = []

  def current(self, rows: list[Row]) -> list[Row]:
    """Returns the rows without those of steps that a recovery has abandoned."""
    return [
      x
      for x in rows
      if not any(
        x['t_s'] < t_s and (x.get('global_step') or 0) > step
        for t_s, step in self.rewinds
      )
    ]

  def lowest(self) -> Row:
    """Returns the current row with the lowest held-out loss, or {}."""
    rows = self.current([self.best] if self.best else [])
    rows = rows or [
      x
      for x in self.current(self.curves.rows())
      if x.get('eval_loss') is not None
    ]
    return min(rows, key=lambda x: x['eval_loss'], default={})

  def add(self, row: Row) -> None:
    if 'site' in row:
      new = sketches.Curves(*_AXES, 'final', scalars.EVAL)
      self.by_site.setdefault(row['site'], new).add(row)
      if not self.curves.count:
        self.last = accounting.newer_evaluation(self.last, row)
      return
    self.last = accounting.newer_evaluation(
      self.last if self.curves.count else {}, row
    )
    self.curves.add(row)
    loss = row.get('eval_loss')
    if loss is not None and loss < self.best.get('eval_loss', math.inf):
      self.best = row
    if row.get('sample'):
      self.sample = row


class History:
  """Everything that is kept of a run's logs.

  Attributes:
    lines: The number of lines so far. Curves have it as their field `line`.
    wall_s: The latest time in the logs.
    ending: The `finished` line, or {} if the run has continued since.
    global_step: That of the newest merge, export or end.
    parameters: The size of the first shard's fragments, if a syncer logged it.
    joined_at: The global step at which each incarnation joined.
    events: The time and the text of each island's newest event.
    spikes: The last report of each of the newest loss spikes.
  """

  def __init__(self, count: int = 1) -> None:
    """Starts the history of a run with `count` syncer shards."""
    self.lines = 0
    self.wall_s: float | None = None
    self.ending: Row = {}
    self.global_step: int | None = None
    self.parameters: int | None = None
    self.final_merges_lost = 0
    self.joined_at: dict[tuple[int, int | None], int] = {}
    self.events: dict[int, tuple[float, str]] = {}
    self.spikes: collections.deque[Row] = collections.deque(maxlen=LISTED_MAX)
    self.spike_count = 0
    self.merge_metrics: Row = {}  # The newest of each number from `on_merge`.
    self.totals = totals.Totals()
    self.periods = accounting.Periods()
    self.faults = faults.Finder()
    self.rounds = Rounds()
    self.evaluations = Evaluations()
    self.islands: dict[int, Island] = {}
    self.syncers = [
      sketches.Curves(
        *_AXES,
        'tokens',
        'live',
        'participating',
        'bytes_',
        'pseudo_gradient_',
        scalars.MERGE,
      )
      for _ in range(count)
    ]
    self._traffic = {
      x: [accounting.Counter() for _ in range(count)]
      for x in (*TRAFFIC, scalars.UNREPORTED)
    }
    self._reading = samples.Reading()
    # The last step and token count of each incarnation.
    self._reached: dict[tuple[int, int | None], tuple[int, int]] = {}

  def _count(self, row: Row) -> None:
    self.lines += 1
    if self.wall_s is None or row['t_s'] > self.wall_s:
      self.wall_s = row['t_s']

  def on_tape(self, line: Row) -> None:
    """Adds a decision of the syncer, or of its shard `shard`."""
    kind = line['kind']
    shard = line.get('shard', 0)
    self.totals.on_tape(line)
    self.faults.on_tape(line)
    if kind == 'final_merges_lost':
      self.final_merges_lost += line['merges']
    if shard and kind not in shards.OF_FRAGMENTS:
      return
    self._count(line)
    if kind in ('finished', 'recovered', 'merge') and not shard:
      self.ending = line if kind == 'finished' else {}
    if kind in ('merge', 'exported', 'finished'):
      # A syncer that is stopped before it has recovered finishes at step 0.
      self.global_step = line.get('global_step') or self.global_step
    line = shards.in_whole(line, shard, len(self.syncers)) | {
      'line': self.lines
    }
    self.periods.on_tape(line)
    if kind == 'merge':
      self.rounds.on_merge(line)
    elif kind == 'round_closed':
      self.rounds.on_closed(line)
      for island, why in line['left_out']:
        if why not in (*messages.UNJUDGED, 'no_steps'):
          self._on_event(island, line['t_s'], f'excluded from a round: {why}')
    else:
      self._on_other(line)

  def _on_other(self, line: Row) -> None:
    kind = line['kind']
    self._reading.on_tape(line)
    if kind == 'run_started':
      self.periods.each |= line.get('mode') == 'each'
    elif kind == 'machine':
      self.parameters = sum(line['settings']['sizes'])
    elif kind == 'joined' and line['island'] >= 0:
      step = (
        self.rounds.merges.last.get('global_step') or self.totals.first_step
      )
      self.joined_at.setdefault((line['island'], line['incarnation']), step)
      self.rounds.members[f'island_{line["island"]}'] = 0
    if kind in _EVENTS and not logs.is_routine(line):
      text = logs.SENTENCES[kind](line).removeprefix(f'island {line["island"]}')
      self._on_event(line['island'], line['t_s'], text.lstrip(': '))

  def _on_event(self, island: int, t_s: float, text: str) -> None:
    if t_s >= self.events.get(island, (t_s, ''))[0]:
      self.events[island] = t_s, text

  def on_row(self, island: int, row: Row) -> None:
    """Adds a metrics row of an island."""
    self._count(row)
    self.totals.on_row(island, row)
    self.faults.on_row(island, row)
    who = island, row.get('incarnation')
    self._reached[who] = row.get('step', 0), row.get('tokens', 0)
    if island not in self.islands:
      self.islands[island] = Island()
    self.islands[island].add(row, self.lines, self.joined_at.get(who, 0))

  def on_syncer(self, shard: int, row: Row) -> None:
    """Adds a metrics row of a syncer shard."""
    if not shard:
      self._count(row)
      if 'abandoned_after' in row:
        self.evaluations.rewinds.append((row['t_s'], row['abandoned_after']))
      if 'spike' in row:
        self._on_spike(row['spike'] | {'t_s': row['t_s']})
    self.merge_metrics |= {
      k: x for k, x in row.items() if k.startswith(scalars.MERGE)
    }
    for name, counters in self._traffic.items():
      counters[shard].add(row.get(name))
    so_far = {x: self.traffic(x) for x in ('bytes_up', 'bytes_down')}
    self.syncers[shard].add(row | so_far | {'line': self.lines})

  def _on_spike(self, spike: Row) -> None:
    last = self.spikes[-1] if self.spikes else {}
    if last.get('first_step') == spike['first_step'] and not last['is_over']:
      last.update(spike, t_s=last['t_s'])
    else:
      self.spikes.append(spike)
      self.spike_count += 1

  def on_evaluation(self, row: Row) -> None:
    if 'site' in row:
      self.lines += 1
    else:
      self._count(row)
    self.totals.on_evaluation(row)
    self.evaluations.add(row | {'line': self.lines})

  def traffic(self, name: str) -> float | None:
    """Returns one of `TRAFFIC`, summed over all syncers so far."""
    known = [y for x in self._traffic[name] if (y := x.total) is not None]
    return sum(known) if known else None

  def tokens_repeated(self) -> int | None:
    if not self.totals.is_closed:
      return None
    return accounting.repeated(
      self.totals.by_incarnation(), self._reading, self._reached
    )

  def accounting_problems(self) -> list[str]:
    return [x for own in self.totals.accounts.values() for x in own.problems()]

  def downtime_s(self) -> float | None:
    """Returns `global_downtime_s`, or None if no step was timed."""
    islands = self.islands.values()
    median_s = sketches.Quantiles(x.step_times for x in islands).at(0.5)
    if median_s is None:
      return None
    begins, ends = sketches.union(
      np.hstack([x.finished.spans() for x in islands])
    )
    beyond = begins[1:] - ends[:-1] - accounting.GAP_STEPS * median_s
    return float(beyond[beyond > 0].sum())
