"""The table and the page of a tuned comparison."""

from collections.abc import Iterator, Mapping, Sequence
import csv
import math
import pathlib
import statistics

from diloco_jax.config import presets
from diloco_jax.host.fs import disk
from diloco_jax.sweeps import design
from diloco_jax.sweeps import earlier_runs
from diloco_jax.sweeps import figures
from diloco_jax.sweeps import paper_figures
from diloco_jax.sweeps import results
from diloco_jax.sweeps import tables
from diloco_jax.sweeps import tuned
from diloco_jax.sweeps import winners
from diloco_jax.telemetry.analysis import comparison as comparison_lib
from diloco_jax.telemetry.analysis import summary
from diloco_jax.telemetry.analysis.reader import Row
from diloco_jax.telemetry.display import page
from diloco_jax.version import __version__

PAGE, TABLE = 'tune.html', 'table.csv'
_MEANS = ('wall_s', 'tokens_trained', 'tokens_merged', 'bytes_up', 'bytes_down')
_OF_A_RUN = (
  'scenario',
  'arm',
  'bracketed',
  'seed',
  'status',
  'flaw',
  'eval_loss',
)
_EQUAL_TOKENS = 1.01  # The table shows the tokens if they differ by more.
_STYLE = 'body{max-width:80rem}figure{max-width:56rem;margin:1rem 0}'
_CAVEATS = {
  'not bracketed': 'the search has not found a worse value on each side of the'
  ' chosen one, within a factor of two, so more trials may improve the result.',
  'not tuned': 'the arm had nothing to tune, and ran as it is.',
}


def _outcome(
  comparison: tuned.Comparison, run: design.Run, totals: Mapping[str, Row]
) -> tuple[str, str]:
  """Returns the status and the error of one final run."""
  error, metric = comparison.errors.get(run.folder), comparison.goal.metric
  if error is not None:
    has_diverged = run.folder in comparison.diverged
    return tuned.DIVERGED if has_diverged else tuned.FAILED, error
  found = totals.get(run.folder)
  if found is None:
    return summary.UNFINISHED, 'one of its workers never returns'
  if found['evaluated_step'] is not None and found['eval_loss'] is None:
    return tuned.DIVERGED, 'the held-out loss is not finite'
  if found['status'] != summary.OK:
    return summary.UNFINISHED, f'the run is {found["status"]}'
  if found['flaw'] == results.UNTRAINED:
    return results.UNTRAINED, 'none of its updates was merged'
  if found.get(metric) is None or not math.isfinite(found[metric]):
    return tuned.FAILED, f'the run has no finite {metric}'
  return tuned.OK, ''


def _row(
  comparison: tuned.Comparison, arm: tuned.Arm, totals: Mapping[str, Row]
) -> Row:
  """Returns an arm's row, which has means only if every seed has a result."""
  runs = arm.finals
  outcomes = {x.seed: _outcome(comparison, x, totals) for x in runs}
  statuses = [x for x, _ in outcomes.values()] or [tuned.FAILED]
  order = (
    tuned.DIVERGED,
    tuned.FAILED,
    summary.UNFINISHED,
    results.UNTRAINED,
    tuned.OK,
  )
  status = min(statuses, key=order.index)
  errors = (f'seed {k}: {y}' for k, (x, y) in outcomes.items() if x == status)
  found = [totals[x.folder] for x in runs if status == tuned.OK]
  scores = [x[comparison.goal.metric] for x in found]
  deviation = statistics.stdev(scores) if len(scores) > 1 else None
  return {
    'scenario': arm.scenario,
    'arm': arm.name,
    'status': status,
    'flaw': next(iter(results.flaws(found)), None),
    'metric': comparison.goal.metric,
    'mean': _mean(scores),
    'standard_error': deviation and deviation / math.sqrt(len(scores)),
    'seeds': len(runs),
    'seeds_diverged': statuses.count(tuned.DIVERGED),
    **dict.fromkeys(('gap', 'baseline', 'target_loss', 'time_to_target_s')),
    **{key: _mean([x[key] for x in found]) for key in _MEANS},
    'best': dict(arm.best),
    'bracketed': winners.bracketed(arm),
    'tuned_in': arm.tuned_in,
    'trials': sum(not x.confirms for x in arm.trials),
    'selected_on': winners.split(arm) if arm.best else None,
    'error': None if found else arm.error or next(errors, None),
  }


def _mean(values: Sequence[float | None]) -> float | None:
  """Returns the mean, or None unless every value is known."""
  known = [x for x in values if x is not None]
  return statistics.fmean(known) if 0 < len(known) == len(values) else None


def _time_to(target: float, curve: comparison_lib.Curve) -> float | None:
  """Returns when the line through the evaluations first reaches a loss.

  A run that ends above that loss has not reached it.
  """
  if (last := (curve.losses or [None])[-1]) is None or last > target:
    return None
  before = None
  for seconds, loss in zip(curve.seconds, curve.losses, strict=True):
    if loss is not None and loss <= target:
      if before is None:
        return seconds
      share = (target - loss) / (before[1] - loss)
      return seconds - share * (seconds - before[0])
    before = None if loss is None else (seconds, loss)
  return None


def _add_targets(
  rows: Sequence[Row], read: results.Results, target: float | None
) -> None:
  """Fills in the target loss of one scenario, and each arm's time to it."""
  curves = {
    x['arm']: read.curves[x['arm']] for x in rows if x['status'] == tuned.OK
  }
  if target is None:
    runs = (
      x for row in rows if not row['flaw'] for x in curves.get(row['arm'], ())
    )
    lasts = (y for x in runs for y in x.losses[-1:] if y is not None)
    target = max(lasts, default=None)
  if target is None:
    return
  for row in rows:
    times = [_time_to(target, x) for x in curves.get(row['arm'], ())]
    times = [] if row['flaw'] or row['wall_s'] is None else times
    row.update(target_loss=target, time_to_target_s=_mean(times))


def _add_gaps(
  comparison: tuned.Comparison,
  rows: Sequence[Row],
  runs: Sequence[design.Run],
  totals: Mapping[str, Row],
) -> list[design.Run]:
  """Fills in the gaps of one scenario, and returns its runs with their baselines."""
  parallel = {
    x.arm
    for x in runs
    if design.is_parallel(x)
    or totals.get(x.folder, {}).get('preset') == presets.DATA_PARALLEL
  }
  finished = [x for x in rows if x['status'] == tuned.OK]
  choose = max if comparison.goal.maximize else min
  rivals = [x for x in finished if x['arm'] in parallel]
  if not rivals:
    return list(runs)
  best = choose(rivals, key=lambda x: x['mean'])
  for row in finished:
    row['baseline'] = best['arm']
    if best['mean']:
      row['gap'] = (row['mean'] - best['mean']) / abs(best['mean'])
  folders = {x.seed: x.folder for x in runs if x.arm == best['arm']}
  return [x._replace(baseline=folders.get(x.seed, '')) for x in runs]


def _cells(
  row: Row, arm: tuned.Arm, comparison: tuned.Comparison, clock: str
) -> dict[str, str]:
  """Returns a row as it is shown, by the titles of its columns."""
  is_timed = row['wall_s'] is not None and not row['flaw']
  is_late = is_timed and row['time_to_target_s'] is None
  chosen = (f'{figures.short(k)}={x:g}' for k, x in arm.best.items())
  return {
    'scenario': row['scenario'],
    'arm': winners.label(arm, row['flaw']),
    figures.title(comparison.goal.metric, comparison.split): tables.score(row),
    'gap (%)': '-' if row['gap'] is None else f'{100 * row["gap"]:+.2f}',
    f'{clock} time (s)': tables.number(row['wall_s']),
    'time to target (s)': (
      'not reached' if is_late else tables.number(row['time_to_target_s'])
    ),
    'tokens merged': tables.number(row['tokens_merged']),
    'MB sent': tables.number(row['bytes_up'] and row['bytes_up'] / 1e6),
    'chosen values': ', '.join(chosen) or '-',
    'trials': str(row['trials']),
  }


def _needless_columns(rows: Sequence[Row]) -> Iterator[str]:
  """Yields the titles of the columns that would say the same in every row."""
  if len({x['scenario'] for x in rows}) == 1:
    yield 'scenario'
  tokens = [x['tokens_merged'] for x in rows if x['tokens_merged']]
  if not tokens or max(tokens) <= _EQUAL_TOKENS * min(tokens):
    yield 'tokens merged'


def _by_scenario(values: Mapping[str, str]) -> str:
  """Names the scenarios only if their values differ."""
  if len(set(values.values())) == 1:
    return next(iter(values.values()))
  return ', '.join(f'{x} in "{scenario}"' for scenario, x in values.items())


def _caption(comparison: tuned.Comparison, rows: Sequence[Row]) -> str:
  goal, seeds = comparison.goal, max(x['seeds'] for x in rows)
  over = (
    f'mean ± standard error over {seeds} seeds' if seeds > 1 else 'one seed'
  )
  where = ''
  if len(comparison.searches) < len(rows):
    where = (
      f' in the scenario "{rows[0]["scenario"]}", whose winners all others keep'
    )
  elif len(comparison.scenarios) > 1:
    where = ', and each scenario has its own'
  return (
    f'Final {figures.title(goal.metric, comparison.split)} ({over};'
    f' {"higher" if goal.maximize else "lower"} is better). Each search had at'
    f' most {comparison.trials} trials{where}.'
  )


def _search_notes(comparison: tuned.Comparison) -> Iterator[str]:
  marks = {winners.caveat(x) for x in comparison.arms}
  yield from (
    f'{k.capitalize()}: {x}' for k, x in _CAVEATS.items() if k in marks
  )
  for arm in comparison.searches:
    name = comparison.named(arm)
    if arm.error:
      yield f'{name} failed: {arm.error}'
      continue
    if untried := [
      figures.short(x) for x in arm.searched if x not in arm.varied
    ]:
      yield f'{name} had too few trials to vary {" and ".join(untried)}.'
    for path in filter(arm.is_indifferent_to, arm.searched):
      yield (
        f'{figures.short(path)} changed the result of no trial of {name}.'
        ' Check that the task or the method reads it. If it does, the loss is flat'
        ' there, so start from another value or allow more trials.'
      )


def _notes(comparison: tuned.Comparison, rows: Sequence[Row]) -> Iterator[str]:
  """Yields the table's caption, and then what its reader has to know."""
  yield _caption(comparison, rows)
  baselines = dict.fromkeys(comparison.scenarios, 'none')
  for arm, row in zip(comparison.arms, rows, strict=True):
    if row['baseline'] == arm.name:
      baselines[arm.scenario] = winners.label(arm, row['flaw'])
  if any(x['baseline'] for x in rows):
    yield (
      'The gap is the relative difference from the mean of the best data-parallel'
      f' arm: {_by_scenario(baselines)}.'
    )
  else:
    yield 'There is no gap, because no data-parallel arm has a result.'
  targets = {x['scenario']: tables.number(x['target_loss']) for x in rows}
  default = ', the highest at which a run of a stable arm ends'
  if any(x['target_loss'] is not None for x in rows):
    yield (
      f'The target is a {comparison.split} loss of {_by_scenario(targets)}'
      f'{default * (comparison.goal.target is None)}. The time at which a run first'
      ' reaches it counts only if the run ends at or below it. It is interpolated'
      ' linearly between evaluations, is never before the first one, and is averaged'
      ' over the seeds.'
    )
  yield 'MB sent is what all workers upload, or send in a ring all-reduce.'
  yield from results.untimed(x for arm in comparison.arms for x in arm.finals)
  if comparison.split == 'validation':
    yield (
      'The winners were chosen on the reported data, so the results may be'
      ' optimistic. A tuning_split gives held-out results.'
    )
  elif any(x.best for x in comparison.arms):
    yield 'The values were selected on a separate validation split.'
  for flaw in results.flaws(rows):
    yield f'{flaw.capitalize()}: {results.FLAWS[flaw]} It has no time to the target.'
  yield from _search_notes(comparison)
  for x in (x for x in rows if x['error'] and x['seeds']):
    yield f'{x["arm"]} has no result in "{x["scenario"]}", {x["error"]}'


def _trial_rows(arms: Sequence[tuned.Arm]) -> list[Row]:
  return [
    {
      'arm': arm.name,
      'scenario': arm.scenario,
      **{k: getattr(x, k) for k in ('seed', 'confirms', 'status', 'score')},
      'workdir': f'{results.RUNS}/{x.folder}',
      **x.values,
    }
    for arm in arms
    for x in arm.trials
  ]


def _linked(rows: Sequence[Row], keys: Sequence[str]) -> str:
  """Returns an HTML table of runs, with a link to the folder of each."""
  head = [x for x in dict.fromkeys(keys) if x != 'workdir']
  cells = [[*(x.get(k) for k in head), page.Link(x['workdir'])] for x in rows]
  return page.table([*head, 'folder'], cells)


def has_kept_winners(workdir: pathlib.Path) -> bool:
  """Returns whether a stored table reports the first scenario's winners in another."""
  if not (workdir / TABLE).exists():
    return False
  with (workdir / TABLE).open(encoding='utf-8', newline='') as file:
    rows = list(csv.DictReader(file))
  first = rows[0].get('scenario') if rows else None
  return any(x.get('tuned_in', first) != x.get('scenario') for x in rows)


def _provenance(comparison: tuned.Comparison) -> str:
  def named(group: Mapping[str, design.Settings]) -> list[tuple[object, ...]]:
    return [
      (name, path, winners.import_path(x) if callable(x) else x)
      for name, settings in group.items()
      for path, x in settings.items()
    ]

  arms = named(
    {
      winners.label(x._replace(name=comparison.named(x))): {
        **x.settings,
        **x.best,
      }
      for x in comparison.searches
    }
  )
  head = 'setting', 'value'
  return page.section(
    'How this was made',
    page.paragraphs([f'diloco_jax {__version__}']),
    page.preformatted(comparison.command),
    page.headed('Config', head, list(comparison.config.items())),
    page.headed('Scenarios', ('scenario', *head), named(comparison.scenarios)),
    page.headed('Arms', ('arm', *head), arms),
  )


def write(
  comparison: tuned.Comparison, workdir: pathlib.Path
) -> tuple[list[Row], str]:
  """Writes the tables, the figures, the page and the file of winners.

  Args:
    comparison: The searches and their final runs.
    workdir: The directory that holds `runs/` and receives the files.

  Returns:
    A row for each scenario and arm, and the table with its notes as text.
  """
  rows: list[Row] = []
  finals: list[Row] = []
  evaluations: list[Row] = []
  all_runs: list[design.Run] = []
  warnings: list[str] = []
  reads = {}
  for scenario in comparison.scenarios:
    arms = {x.name: x for x in comparison.arms if x.scenario == scenario}
    runs = [
      x._replace(arm=name, baseline='')
      for name, arm in arms.items()
      for x in arm.finals
    ]
    read = reads[scenario] = results.read_runs(runs, workdir, comparison.errors)
    own = [_row(comparison, x, read.totals) for x in arms.values()]
    _add_targets(own, read, comparison.goal.target)
    runs = _add_gaps(comparison, own, runs, read.totals)
    best = f'the best data-parallel arm in "{scenario}"'
    warnings += results.unequal_tokens(runs, read.totals, best)
    for run, row in zip(runs, read.rows, strict=True):
      row['status'] = _outcome(comparison, run, read.totals)[0]
      row['gap'] = results.gap(row, run.baseline, read.totals)
      row['bracketed'] = winners.bracketed(arms[run.arm])
      finals.append({'scenario': scenario} | row)
    evaluations += [{'scenario': scenario} | x for x in read.evaluations]
    rows += own
    where = f' in "{scenario}"' * (len(comparison.scenarios) > 1)
    all_runs += [x._replace(arm=x.arm + where) for x in runs]

  clock, trials = results.clock_of(all_runs), _trial_rows(comparison.searches)
  pairs = zip(rows, comparison.arms, strict=True)
  shown = [_cells(row, arm, comparison, clock) for row, arm in pairs]
  head = [x for x in shown[0] if x not in _needless_columns(rows)]
  cells: comparison_lib.Table = [tuple(x[k] for k in head) for x in shown]
  warnings += earlier_runs.warnings(all_runs, workdir / results.RUNS)
  notes = [*_notes(comparison, rows), *warnings]
  tables.write(workdir / 'table', head, cells, notes)
  flat = [{k: y for k, y in x.items() if k != 'best'} | x['best'] for x in rows]
  tables.write_csv(workdir / TABLE, flat)
  tables.write_csv(workdir / 'trials.csv', trials)
  tables.write_csv(workdir / results.TABLE, finals)
  tables.write_csv(workdir / results.CURVES, evaluations)
  winners.write(comparison.arms, workdir)
  sections = (
    page.section('Results', page.table(head, cells), page.paragraphs(notes)),
    paper_figures.write(comparison, rows, reads, clock, workdir),
    _provenance(comparison),
    page.section(
      'Runs',
      _linked(finals, _OF_A_RUN),
      page.folded('Trials', _linked(trials, [k for x in trials for k in x])),
    ),
  )
  document = page.document('Comparison', sections, _STYLE)
  disk.write_atomic(workdir / PAGE, document)
  return rows, '\n'.join([comparison_lib.as_text(head, cells), '', *notes])
