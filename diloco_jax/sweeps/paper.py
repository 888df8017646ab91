"""The table, the figures and the page of a tuned comparison."""

from collections.abc import Iterator, Mapping, Sequence
import math
import pathlib
import statistics

from diloco_jax.config import presets
from diloco_jax.host.fs import disk
from diloco_jax.sweeps import design
from diloco_jax.sweeps import earlier_runs
from diloco_jax.sweeps import figures
from diloco_jax.sweeps import results
from diloco_jax.sweeps import tables
from diloco_jax.sweeps import tuned
from diloco_jax.sweeps import winners
from diloco_jax.telemetry.analysis import comparison as comparison_lib
from diloco_jax.telemetry.analysis import summary
from diloco_jax.telemetry.analysis.reader import Row
from diloco_jax.telemetry.display import page
from diloco_jax.version import __version__

PAGE, _TUNING = 'tune.html', 'tuning'
TUNING_FILES = tuple(_TUNING + x for x in figures.SUFFIXES)
_MEANS = ('wall_s', 'tokens_trained', 'bytes_up', 'bytes_down')
_OF_A_RUN = ('scenario', 'arm', 'bracketed', 'seed', 'status', 'eval_loss')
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
  if found.get(metric) is None or not math.isfinite(found[metric]):
    return tuned.FAILED, f'the run has no finite {metric}'
  return tuned.OK, ''


def _row(
  comparison: tuned.Comparison,
  arm: tuned.Arm,
  scenario: str,
  totals: Mapping[str, Row],
) -> Row:
  """Returns an arm's row, which has means only if every seed has a result."""
  runs = arm.finals.get(scenario, ())
  outcomes = {x.seed: _outcome(comparison, x, totals) for x in runs}
  statuses = [x for x, _ in outcomes.values()] or [tuned.FAILED]
  order = tuned.DIVERGED, tuned.FAILED, summary.UNFINISHED, tuned.OK
  status = min(statuses, key=order.index)
  errors = (f'seed {k}: {y}' for k, (x, y) in outcomes.items() if x == status)
  found = [totals[x.folder] for x in runs if status == tuned.OK]
  scores = [x[comparison.goal.metric] for x in found]
  deviation = statistics.stdev(scores) if len(scores) > 1 else None
  return {
    'scenario': scenario,
    'arm': arm.name,
    'status': status,
    'metric': comparison.goal.metric,
    'mean': _mean(scores),
    'standard_error': deviation and deviation / math.sqrt(len(scores)),
    'seeds': len(runs),
    'seeds_diverged': statuses.count(tuned.DIVERGED),
    **dict.fromkeys(('gap', 'baseline', 'target_loss', 'time_to_target_s')),
    **{key: _mean([x[key] for x in found]) for key in _MEANS},
    'best': dict(arm.best),
    'bracketed': winners.bracketed(arm),
    'trials': sum(not x.confirms for x in arm.trials),
    'selected_on': winners.split(arm) if arm.best else None,
    'error': None if found else arm.error or next(errors, None),
  }


def _mean(values: Sequence[float | None]) -> float | None:
  """Returns the mean, or None unless every value is known."""
  known = [x for x in values if x is not None]
  return statistics.fmean(known) if 0 < len(known) == len(values) else None


def _time_to(target: float, curve: comparison_lib.Curve) -> float | None:
  """Returns when the line through the evaluations first reaches a loss."""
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
    runs = (x for own in curves.values() for x in own)
    losses = ([y for y in x.losses if y is not None] for x in runs)
    target = max((min(x) for x in losses if x), default=None)
  if target is None:
    return
  for row in rows:
    times = [_time_to(target, x) for x in curves.get(row['arm'], ())]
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


def _score(row: Row) -> str:
  if row['seeds_diverged']:
    return f'{row["seeds_diverged"]} of {row["seeds"]} seeds diverged'
  if row['mean'] is None:
    return str(row['status'])
  mean, error = row['mean'], row['standard_error']
  if not error or not 1e-6 < error < 1e6:
    return tables.number(mean) + ('' if error is None else f' ± {error:.2g}')
  # The error has two significant digits.
  decimals = max(0, 1 - math.floor(math.log10(error)))
  return f'{mean:.{decimals}f} ± {error:.{decimals}f}'


def _cells(
  row: Row, arm: tuned.Arm, goal: tuned.Goal, clock: str
) -> dict[str, str]:
  """Returns a row as it is shown, by the titles of its columns."""
  is_late = row['status'] == tuned.OK and row['time_to_target_s'] is None
  chosen = (f'{figures.short(k)}={x:g}' for k, x in arm.best.items())
  return {
    'scenario': row['scenario'],
    'arm': winners.label(arm),
    figures.title(goal.metric): _score(row),
    'gap (%)': '-' if row['gap'] is None else f'{100 * row["gap"]:+.2f}',
    f'{clock} time (s)': tables.number(row['wall_s']),
    'time to target (s)': (
      'not reached' if is_late else tables.number(row['time_to_target_s'])
    ),
    'tokens': tables.number(row['tokens_trained']),
    'MB sent': tables.number(row['bytes_up'] and row['bytes_up'] / 1e6),
    'chosen values': ', '.join(chosen) or '-',
    'trials': str(row['trials']),
  }


def _needless_columns(rows: Sequence[Row]) -> Iterator[str]:
  """Yields the titles of the columns that would say the same in every row."""
  if len({x['scenario'] for x in rows}) == 1:
    yield 'scenario'
  tokens = [x['tokens_trained'] for x in rows if x['tokens_trained']]
  if not tokens or max(tokens) <= _EQUAL_TOKENS * min(tokens):
    yield 'tokens'


def _by_scenario(values: Mapping[str, str]) -> str:
  """Names the scenarios only if their values differ."""
  if len(set(values.values())) == 1:
    return next(iter(values.values()))
  return ', '.join(f'{x} in "{scenario}"' for scenario, x in values.items())


def _notes(comparison: tuned.Comparison, rows: Sequence[Row]) -> Iterator[str]:
  """Yields the table's caption, and then what its reader has to know."""
  goal, seeds = comparison.goal, max(x['seeds'] for x in rows)
  over = f'mean ± standard error over {seeds} seeds'
  where = f' in the scenario "{next(iter(comparison.scenarios))}"'
  yield (
    f'Final {figures.title(goal.metric)} ({over if seeds > 1 else "one seed"};'
    f' {"higher" if goal.maximize else "lower"} is better). Each search had at'
    f' most {comparison.trials} trials{where * (len(comparison.scenarios) > 1)}.'
  )
  labels = {x.name: winners.label(x) for x in comparison.arms}
  baselines = dict.fromkeys(comparison.scenarios, 'none')
  baselines |= {
    x['scenario']: labels[x['baseline']] for x in rows if x['baseline']
  }
  if any(x['baseline'] for x in rows):
    yield (
      'The gap is the relative difference from the mean of the best data-parallel'
      f' arm: {_by_scenario(baselines)}.'
    )
  else:
    yield 'There is no gap, because no data-parallel arm has a result.'
  targets = {x['scenario']: tables.number(x['target_loss']) for x in rows}
  default = ', the lowest that every run of the arms with a result reaches'
  if any(x['target_loss'] is not None for x in rows):
    yield (
      f'The target is a held-out loss of {_by_scenario(targets)}'
      f'{default * (goal.target is None)}. The time at which a run first reaches'
      ' it is interpolated linearly between evaluations, is never before the first'
      ' one, and is averaged over the seeds.'
    )
  yield 'MB sent is what all workers upload, or send in a ring all-reduce.'
  splits = {x['selected_on'] for x in rows}
  if 'held-out' in splits:
    yield (
      'Selection and report share their held-out data, so the results may be'
      ' optimistic.'
    )
  elif 'validation' in splits:
    yield 'The values were selected on a separate validation split.'
  marks = {winners.caveat(x) for x in comparison.arms}
  yield from (
    f'{k.capitalize()}: {x}' for k, x in _CAVEATS.items() if k in marks
  )
  for arm in (x for x in comparison.arms if x.best):
    if untried := [
      figures.short(x) for x in arm.searched if x not in arm.varied
    ]:
      yield f'{arm.name} had too few trials to vary {" and ".join(untried)}.'
    for path in filter(arm.is_indifferent_to, arm.searched):
      yield (
        f'{figures.short(path)} changed the result of no trial of {arm.name}.'
        ' Check that the task or the method reads it. If it does, the loss is flat'
        ' there, so start from another value or allow more trials.'
      )
  yield from (f'{x.name} failed: {x.error}' for x in comparison.arms if x.error)
  for x in (x for x in rows if x['error'] and x['seeds']):
    yield f'{x["arm"]} has no result in "{x["scenario"]}", {x["error"]}'


def _trial_rows(arms: Sequence[tuned.Arm]) -> list[Row]:
  return [
    {
      'arm': arm.name,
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


def _panel(
  comparison: tuned.Comparison, rows: Sequence[Row], read: results.Results
) -> figures.Panel:
  """Returns one scenario's panel, in which only an arm with a result has curves."""
  named = dict(zip(map(winners.label, comparison.arms), rows, strict=True))
  return figures.Panel(
    {k: [] if x['error'] else read.curves[x['arm']] for k, x in named.items()},
    rows[0]['scenario'] if len(comparison.scenarios) > 1 else '',
    rows[0]['target_loss'],
    [f'{k}: {_score(x)}' for k, x in named.items() if x['error']],
  )


def _figures(
  comparison: tuned.Comparison,
  panels: Sequence[figures.Panel],
  clock: str,
  workdir: pathlib.Path,
) -> str:
  """Draws the figures, and returns their section of the page."""
  by_time, by_value = workdir / 'loss_by_time', workdir / _TUNING
  figures.draw_curves(by_time, panels, f'{clock} time (s)')
  caption = 'Lines are means over the seeds, and bands show their range.'
  parts = [figures.as_html(by_time, caption)]
  if figures.draw_trials(by_value, comparison):
    caption = 'A line joins the trials whose other values are the chosen ones.'
    caption += ' It shows the first seed, whereas the choice uses all three.'
    parts.append(figures.as_html(by_value, caption))
  return page.section('Figures', *parts)


def _provenance(comparison: tuned.Comparison) -> str:
  def named(group: Mapping[str, design.Settings]) -> list[tuple[object, ...]]:
    return [
      (name, path, winners.import_path(x) if callable(x) else x)
      for name, settings in group.items()
      for path, x in settings.items()
    ]

  arms = named(
    {winners.label(x): {**x.settings, **x.best} for x in comparison.arms}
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
  arms = {x.name: x for x in comparison.arms}
  rows: list[Row] = []
  finals: list[Row] = []
  evaluations: list[Row] = []
  all_runs: list[design.Run] = []
  warnings: list[str] = []
  panels = []
  for scenario in comparison.scenarios:
    runs = [
      x._replace(arm=name, baseline='')
      for name, arm in arms.items()
      for x in arm.finals.get(scenario, ())
    ]
    read = results.read_runs(runs, workdir, comparison.errors)
    own = [_row(comparison, x, scenario, read.totals) for x in arms.values()]
    _add_targets(own, read, comparison.goal.target)
    runs = _add_gaps(comparison, own, runs, read.totals)
    best = f'the best data-parallel arm in "{scenario}"'
    warnings += results.unequal_tokens(runs, read.totals, best)
    for run, row in zip(runs, read.rows, strict=True):
      row['status'] = _outcome(comparison, run, read.totals)[0]
      row['gap'] = results.gap(row, run.baseline, read.totals)
      row['reused'] = results.mark(run, comparison.reused)
      row['bracketed'] = winners.bracketed(arms[run.arm])
      finals.append({'scenario': scenario} | row)
    evaluations += [{'scenario': scenario} | x for x in read.evaluations]
    panels.append(_panel(comparison, own, read))
    rows += own
    where = f' in "{scenario}"' * (len(comparison.scenarios) > 1)
    all_runs += [x._replace(arm=x.arm + where) for x in runs]

  clock, trials = results.clock_of(all_runs), _trial_rows(comparison.arms)
  shown = [_cells(x, arms[x['arm']], comparison.goal, clock) for x in rows]
  head = [x for x in shown[0] if x not in _needless_columns(rows)]
  cells: comparison_lib.Table = [tuple(x[k] for k in head) for x in shown]
  warnings += earlier_runs.warnings(all_runs, workdir / results.RUNS)
  unverified = results.unverified(all_runs, comparison.reused)
  notes = [*_notes(comparison, rows), *warnings, *unverified]
  tables.write(workdir / 'table', head, cells, notes)
  flat = [{k: y for k, y in x.items() if k != 'best'} | x['best'] for x in rows]
  tables.write_csv(workdir / 'table.csv', flat)
  tables.write_csv(workdir / 'trials.csv', trials)
  tables.write_csv(workdir / results.TABLE, finals)
  tables.write_csv(workdir / results.CURVES, evaluations)
  winners.write(comparison.arms, workdir)
  sections = (
    page.section('Results', page.table(head, cells), page.paragraphs(notes)),
    _figures(comparison, panels, clock, workdir),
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
