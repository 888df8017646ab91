"""The settings, results and loss curves by which runs are compared."""

from collections.abc import Mapping, Sequence
import itertools
import math
import statistics
from typing import NamedTuple

import numpy as np

from diloco_jax.telemetry import scalars
from diloco_jax.telemetry.analysis import overview
from diloco_jax.telemetry.analysis import reader
from diloco_jax.telemetry.analysis import sites
from diloco_jax.telemetry.analysis import summary as summary_lib

Values = Mapping[str, object]
Table = list[tuple[object, ...]]  # Rows of a name and one value per run.

_RESULTS = (
  'evaluated_step', 'global_step', 'tokens_trained', 'inner_steps_total',
  'steps_skipped', 'merges', 'effective_h', 'train_s', 'wall_s', 'tokens_per_s',
  'goodput', 'bytes_up', 'bytes_down', 'traffic',
)  # fmt: skip
_BINS = 100  # Of the longest training curve.
_OF_A_SEED = ('seed', 'checkpoint.first_hash', 'checkpoint.frozen_digest')


class Curve(NamedTuple):
  """A loss by time and by the tokens that all islands have trained on."""

  seconds: list[float]
  tokens: list[float]
  losses: list[float | None]


class Event(NamedTuple):
  """Something that a chart marks at a global step."""

  step: int
  text: str


def differing(settings: Sequence[Values]) -> Table:
  """Returns the settings that differ, with None where a run lacks one."""
  paths = sorted({path for one in settings for path in one})
  rows: Table = [(x, *(one.get(x) for one in settings)) for x in paths]
  return [row for row in rows if any(x != row[1] for x in row[2:])]


def _all_reduce_bytes(run: overview.Overview, steps: int | None) -> int | None:
  """Returns what all `islands` would send to average their gradients.

  In a ring all-reduce, each of M workers sends and receives 2 (M - 1) / M times
  the gradient at every step.
  """
  parameters = run.history.parameters
  if parameters is None or steps is None or run.shards > 1:
    return None
  islands: int = run.setting('islands')
  size = 2 if run.setting('launch.all_reduce') == 'overlapped_bf16' else 4
  return steps * 2 * (islands - 1) * size * parameters


def totals(run: overview.Overview) -> reader.Row:
  """Returns the summary of a run, with traffic that methods can be compared by."""
  status = summary_lib.stored(run.workdir).get('status')
  found = summary_lib.summary_of(
    run, status if isinstance(status, str) else None
  )
  if found['preset'] != 'data_parallel':
    return found | {'traffic': 'measured' if found['bytes_up'] else None}
  # Its own counters cover only the publication of the model to the syncer.
  size = _all_reduce_bytes(run, found['global_step'])
  return found | {
    'bytes_up': size,
    'bytes_down': size,
    'traffic': None if size is None else 'computed',
    'effective_h': 1,
  }


def results(runs: Sequence[overview.Overview]) -> Table:
  """Returns the main totals of each run, so far if it is unfinished."""
  summaries = [totals(run) for run in runs]
  evaluated = {
    k
    for x in summaries
    for k in x
    if k.startswith((scalars.EVAL, scalars.MERGE))
  }
  evaluated -= {'eval_loss', 'eval_loss_reference'}
  rows: Table = [('status', *(x['status'] or 'unfinished' for x in summaries))]
  for key in ('eval_loss', *sorted(evaluated), *_RESULTS):
    values = [x.get(key) for x in summaries]
    if any(value is not None for value in values):
      rows.append((key, *values))
  return rows


def spread(values: Sequence[float], form: str) -> str:
  """Returns the mean and the range."""
  if not values:
    return '-'
  mean, low, high = statistics.fmean(values), min(values), max(values)
  return f'{mean:{form}}' + f' ({low:{form}} to {high:{form}})' * (low < high)


def over_seeds(
  names: Sequence[str], settings: Sequence[Values], found: Table
) -> Table:
  """Returns the loss of each group of runs that differ only in their seed.

  Args:
    names: The name of each run.
    settings: The settings of each run.
    found: What `results` returns for them.

  Returns:
    The names and the loss of each group, or nothing if no seed is repeated.
  """
  losses = next((x[1:] for x in found if x[0] == 'eval_loss'), ())
  groups: dict[str, dict[str, float]] = {}
  for name, own, loss in zip(names, settings, losses, strict=False):
    if isinstance(loss, float):
      key = repr(sorted(x for x in own.items() if x[0] not in _OF_A_SEED))
      groups.setdefault(key, {})[name] = loss
  if all(len(x) == 1 for x in groups.values()):
    return []
  return [(', '.join(x), spread([*x.values()], '.4f')) for x in groups.values()]


def _cell(value: object) -> str:
  if isinstance(value, float):
    return f'{value:.0f}' if abs(value) >= 1e5 else f'{value:.6g}'
  return '-' if value is None else str(value) or "''"


def as_text(head: Sequence[str], rows: Table) -> str:
  """Returns a table with aligned columns."""
  cells = [list(head), *([_cell(x) for x in row] for row in rows)]
  widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
  lines = ('  '.join(map(str.ljust, row, widths)).rstrip() for row in cells)
  return '\n'.join(lines)


def _steps(run: overview.Overview) -> list[reader.Row]:
  return sorted(run.rows, key=lambda row: row['t_s'])


def _tokens_at(run: overview.Overview, seconds: list[float]) -> list[float]:
  """Interpolates the islands' rows, or the syncer's if some are elsewhere."""
  are_here = {k for k, _ in run.history.joined_at} <= run.islands.keys()
  if not are_here:
    parts = [run.syncer]
  elif any(x.curves.is_thinned for x in run.history.islands.values()):
    parts = list(run.islands.values())  # Their bins overlap in time.
  else:
    parts = [_steps(run)]
  tokens = np.zeros(len(seconds))
  for rows in filter(None, parts):
    counts = [x.get('row_tokens' if are_here else 'tokens') or 0 for x in rows]
    times = [x['t_s'] for x in rows]
    tokens += np.interp(
      seconds, times, np.cumsum(counts) if are_here else counts, left=0
    )
  first = run.history.totals.first_tokens  # The syncer's count includes these.
  tokens = tokens + first if are_here else np.maximum(tokens, first)
  return [float(x) for x in tokens]


def events(run: overview.Overview) -> list[Event]:
  """Returns a run's branch point, its changes of settings and its loss spikes."""
  found = []
  if step := run.history.totals.first_step:
    found.append(Event(step, f'branched from {run.setting("branch_from")}'))
  changed: dict[int, list[str]] = {}
  for x in run.changes:
    changed.setdefault(x.get('global_step', 0), []).append(
      str(x.get('setting'))
    )
  found += [Event(k, f'changed {", ".join(x)}') for k, x in changed.items()]
  return found + [
    Event(x['first_step'], f'loss spike until step {x["last_step"]}')
    for x in run.history.spikes
  ]


def seconds_at(run: overview.Overview, steps: Sequence[int]) -> list[float]:
  """Returns the times at which a run last reached these global steps."""
  rows = [x for x in run.syncer if x.get('global_step') is not None]
  if not rows:
    return [0.0] * len(steps)
  reached = np.minimum.accumulate([x['global_step'] for x in reversed(rows)])[
    ::-1
  ]
  return [float(x) for x in np.interp(steps, reached, [x['t_s'] for x in rows])]


def marks(run: overview.Overview) -> list[tuple[float, float, str]]:
  """Returns the time, the tokens and the text of each of a run's `events`."""
  found = events(run)
  seconds = seconds_at(run, [x.step for x in found])
  texts = (f'step {x.step}: {x.text}' for x in found)
  return list(zip(seconds, _tokens_at(run, seconds), texts, strict=True))


def training_curve(run: overview.Overview) -> Curve:
  """Returns the training loss of all islands, in order of time."""
  rows = _steps(run)
  seconds = [row['t_s'] for row in rows]
  return Curve(seconds, _tokens_at(run, seconds), [x.get('loss') for x in rows])


def smoothed(curves: Sequence[Curve]) -> list[Curve]:
  """Averages all curves over windows with the same number of tokens."""
  spans = [max(x.tokens) - min(x.tokens) for x in curves if x.tokens]
  width = max(spans, default=0) / _BINS
  return [_averaged(x, width) if width and any(x.tokens) else x for x in curves]


def _averaged(curve: Curve, width: float) -> Curve:
  result = Curve([], [], [])
  points = zip(*curve, strict=True)
  for _, window in itertools.groupby(points, lambda x: x[1] // width):
    seconds, tokens, losses = zip(*window, strict=True)
    finite = [x for x in losses if x is not None and math.isfinite(x)]
    result.seconds.append(statistics.fmean(seconds))
    result.tokens.append(statistics.fmean(tokens))
    result.losses.append(statistics.fmean(finite) if finite else None)
  return result


def _evaluated(run: overview.Overview) -> Sequence[reader.Row]:
  """Returns the evaluations on the run's data, or else the means over its sites.

  Sites evaluate at their own times, so each mean has the newest result of each site.
  """
  if run.evaluator or not run.sites:
    return run.evaluator
  count, found = len({x['site'] for x in run.sites}), {}
  newest: dict[str, reader.Row] = {}
  for row in sorted(run.sites, key=lambda x: (x['t_s'], bool(x.get('final')))):
    newest[row['site']] = row
    if len(newest) == count:
      when = {k: row.get(k) for k in ('t_s', 'global_step', 'final')}
      found[row.get('global_step'), row.get('final')] = when | sites.means(
        [*newest.values()]
      )
  return list(found.values())


def held_out_curve(run: overview.Overview) -> Curve:
  """Returns the held-out loss, at the time when its model was current.

  An evaluation's own row is later than that, by the evaluation's duration.
  """
  # Each has the global step before the merge.
  merges = run.history.rounds.merges.rows('t_s', 'global_step')
  seconds, evaluated = [], _evaluated(run)
  for row in evaluated:
    step = row.get('global_step') or 0
    if run.setting('launch.runtime') == 'virtual' and not row.get('final'):
      seconds.append(row['t_s'])  # The evaluation has taken no time.
      continue
    if run.history.rounds.merges.is_thinned and not row.get('final'):
      steps = np.maximum.accumulate([0, *(x['global_step'] for x in merges)])
      t_s = np.interp(step, steps, [0, *(x['t_s'] for x in merges)])
      seconds.append(min(row['t_s'], float(t_s)))
      continue
    times = [
      x['t_s']
      for x in merges
      if x['t_s'] <= row['t_s']
      and (row.get('final') or x['global_step'] < step)
    ]
    seconds.append(max(times, default=0.0))
  losses = [row.get('eval_loss') for row in evaluated]
  return Curve(seconds, _tokens_at(run, seconds), losses)


def merge_curves(run: overview.Overview) -> dict[str, Curve]:
  """Returns the curve of each metric that a callback has reported of merges."""
  found = {}
  for name in run.history.merge_metrics:
    rows = [x for x in run.syncer if x.get(name) is not None]
    seconds = [x['t_s'] for x in rows]
    found[name] = Curve(
      seconds, _tokens_at(run, seconds), [x[name] for x in rows]
    )
  return found


def evaluations(run: overview.Overview) -> list[reader.Row]:
  """Returns each evaluation with its step, and the time, tokens and bytes so far."""
  curve, rows = held_out_curve(run), []
  for row, seconds, tokens in zip(
    _evaluated(run), curve.seconds, curve.tokens, strict=True
  ):
    rows.append({
      'step': round(row.get('global_step') or 0),
      'time_s': seconds,
      'tokens_trained': round(tokens),
      **{x: _bytes_at(run, row, x) for x in ('bytes_up', 'bytes_down')},
      'final': bool(row.get('final')),
      **{k: x for k, x in row.items() if k.startswith(scalars.EVAL)},
    })  # fmt: skip
  return rows


def _bytes_at(run: overview.Overview, row: reader.Row, key: str) -> int | None:
  if run.setting('preset') == 'data_parallel':
    return _all_reduce_bytes(run, round(row.get('global_step') or 0))
  rows = [x for x in run.syncer if x.get(key) is not None]
  times, counts = [x['t_s'] for x in rows], [x[key] for x in rows]
  return round(np.interp(row['t_s'], times, counts)) if rows else None
