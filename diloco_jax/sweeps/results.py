"""The table and the page of a sweep."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
import math
import pathlib
import statistics
from typing import NamedTuple

from diloco_jax import config as config_lib
from diloco_jax.config import presets
from diloco_jax.host.fs import disk
from diloco_jax.sweeps import buckets
from diloco_jax.sweeps import design
from diloco_jax.sweeps import earlier_runs
from diloco_jax.sweeps import figures
from diloco_jax.sweeps import tables
from diloco_jax.sweeps import trends
from diloco_jax.telemetry import logs
from diloco_jax.telemetry import scalars
from diloco_jax.telemetry.analysis import comparison
from diloco_jax.telemetry.analysis import description
from diloco_jax.telemetry.analysis import divergence
from diloco_jax.telemetry.analysis import overview
from diloco_jax.telemetry.analysis import reader
from diloco_jax.telemetry.analysis import summary
from diloco_jax.telemetry.display import page

RUNS, TABLE, PAGE = buckets.RUNS, 'results.csv', 'sweep.html'
CURVES = 'curves.csv'
# Wider than the differences for which `design` trains another baseline.
_TOKENS_TOLERANCE = 0.02
_STEPS_TOLERANCE = 5
_KEYS = (
  'status', 'eval_loss', 'tokens_trained', 'wall_s', 'effective_h', 'bytes_up',
  'bytes_down', 'traffic',
)  # fmt: skip
_NOT_OF_THE_TASK = {
  'eval_loss', 'eval_loss_reference', scalars.EVAL + scalars.SKIPPED_BATCHES,
  scalars.EVAL + scalars.BITS_PER_BYTE,
}  # fmt: skip
_METRICS_MAX = 4  # In the table and the figures; the CSV files have all.
_HEAD = (
  'arm', 'seeds', 'held-out loss', 'gap to baseline, %', 'effective H',
  '{clock} s', 'MB sent', 'traffic',
)  # fmt: skip
_STYLE = 'body{max-width:90rem}'  # The table has many columns.
UNTRAINED, UNSTABLE = 'untrained', 'unstable'
FLAWS = {
  UNTRAINED: 'a run has merged no update, so its model is the initial one.',
  UNSTABLE: 'the loss of a run ends far above its best, so it has diverged or overfitted.',
}
_PARALLEL_GAP, _OPTIMIZER = 'gap_to_parallel', 'baseline_optimizer'


def _values(rows: Sequence[reader.Row], key: str) -> list[float]:
  return [
    x[key] for x in rows if x['status'] == summary.OK and x.get(key) is not None
  ]


def _by_arm(rows: Sequence[reader.Row]) -> dict[str, list[reader.Row]]:
  """Groups the rows, with the lowest mean loss first."""
  found: dict[str, list[reader.Row]] = {}
  for row in rows:
    found.setdefault(row['arm'], []).append(row)

  def loss(arm: str) -> tuple[int, float]:
    trained = [x for x in found[arm] if x.get('flaw') != UNTRAINED]
    losses = _values(trained, 'eval_loss')
    return len(found[arm]) - len(losses), statistics.fmean(losses or [0])

  return {arm: found[arm] for arm in sorted(found, key=loss)}


def flaw(run: overview.Overview, totals: reader.Row) -> str:
  """Returns the key in FLAWS of a finished run whose result misleads, or ''."""
  if totals['tokens_merged'] == run.history.totals.first_tokens:
    return UNTRAINED
  # The training loss may also rise because its batches become harder.
  losses = [x for x in comparison.held_out_curve(run).losses if x is not None]
  is_healthy = divergence.has_improved(run, losses)
  return UNSTABLE if totals['divergence'] and not is_healthy else ''


def flaws(rows: Iterable[reader.Row]) -> list[str]:
  """Returns the marks of an arm with these runs."""
  found = {x['flaw'] for x in rows}
  return [x for x in FLAWS if x in found]


def _marked(arm: str, rows: Iterable[reader.Row]) -> str:
  marks = ', '.join(flaws(x for x in rows if x['arm'] == arm))
  return figures.label(arm) + f' ({marks})' * bool(marks)


def shown_metrics(rows: Sequence[reader.Row], prefix: str) -> list[str]:
  """Returns the metrics that were reported first, of evaluations or of merges."""
  names = dict.fromkeys(k for x in rows for k in x if k.startswith(prefix))
  own = (x for x in names if x not in _NOT_OF_THE_TASK and '/' not in x)
  return sorted(own, key=lambda x: x != 'eval_accuracy')[:_METRICS_MAX]


def _arms(
  rows: Sequence[reader.Row], metrics: Sequence[str] = ()
) -> comparison.Table:
  table: comparison.Table = []
  for arm, own in _by_arm(rows).items():
    losses = _values(own, 'eval_loss')
    means = (
      _values(own, 'effective_h'),
      _values(own, 'wall_s'),
      [x / 1e6 for x in _values(own, 'bytes_up')],
    )
    table.append((
      _marked(arm, own),
      f'{len(losses)} of {len(own)}',
      comparison.spread(losses, '.4f'),
      comparison.spread([100 * x for x in _values(own, 'gap')], '+.2f'),
      *(statistics.fmean(x) if x else None for x in means),
      next((x['traffic'] for x in own if x['traffic']), None),
      *(comparison.spread(_values(own, x), '.4g') for x in metrics),
    ))  # fmt: skip
  return table


def _baseline_columns(rows: Sequence[reader.Row]) -> dict[str, list[object]]:
  """Returns the columns that only a sweep with baselines has, by their titles."""
  arms = _by_arm(rows).values()
  columns: dict[str, list[object]] = {}
  if any(x.get(_PARALLEL_GAP) is not None for x in rows):
    columns['gap to best parallel_*, %'] = [
      comparison.spread([100 * x for x in _values(own, _PARALLEL_GAP)], '+.2f')
      for own in arms
    ]
  if any(x[_OPTIMIZER] for x in rows):
    columns["baseline's optimizer"] = [
      next(filter(None, (x[_OPTIMIZER] for x in own)), None) for own in arms
    ]
  return columns


def _edges(rows: Sequence[reader.Row], grid: design.Grid) -> Iterator[str]:
  """Yields a sentence for each method's best value that is at the grid's edge."""
  numbers = {
    path: {
      x for x in given if isinstance(x, int | float) and not isinstance(x, bool)
    }
    for path, given in grid.items()
  }
  edges = {k: (min(x), max(x)) for k, x in numbers.items() if len(x) > 1}
  methods: dict[str, list[list[reader.Row]]] = {}
  for arm, own in _by_arm(rows).items():
    if not arm.startswith(design.BASELINE) and _values(own, 'eval_loss'):
      point = {f'{path}={own[0][path]}' for path in edges}
      name = ', '.join(x for x in arm.split(', ') if x not in point)
      methods.setdefault(name, []).append(own)
  for name, points in methods.items():
    losses = _values(points[0], 'eval_loss')
    ties = [x[0] for x in points if _values(x, 'eval_loss') == losses]
    which = f' for {figures.label(name)}' if name and len(methods) > 1 else ''
    for path, ends in edges.items():
      best = ties[0][path]
      # Values tie if the method does not read the setting.
      if best in ends and all(x[path] == best for x in ties):
        yield f'The best {path}, {best}, is at the edge of the grid{which}.'


def _notes(
  rows: Sequence[reader.Row], grid: design.Grid, clock: str
) -> Iterator[str]:
  yield (
    f'The clock is {clock}. Values are means over the seeds, with their range. '
    'The traffic of data parallelism is computed for a ring all-reduce.'
  )
  yield from _edges(rows, grid)
  yield from (f'{x.capitalize()}: {FLAWS[x]}' for x in flaws(rows))
  for row in rows:
    if row['status'] == summary.UNFINISHED:
      yield (
        f'{row["arm"]}, seed {row["seed"]}, is unfinished and gives no gap,'
        ' because one of its workers never returns.'
      )
    elif row['status'] != summary.OK:
      yield f'{row["arm"]}, seed {row["seed"]}, failed: {row["error"]}'


def unequal_tokens(
  runs: Sequence[design.Run],
  totals: Mapping[str, reader.Row],
  baseline: str = 'its baseline',
) -> Iterator[str]:
  """Yields a sentence for each arm with other tokens than its baseline."""
  ratios: dict[str, float] = {}
  for run in runs:
    if run.folder in totals and (other := totals.get(run.baseline)):
      mine, theirs = totals[run.folder]['own_tokens'], other['own_tokens']
      steps = (other['global_step'] or 0) - other.get('branch_step', 0)
      allowed = theirs * max(
        _TOKENS_TOLERANCE, _STEPS_TOLERANCE / max(1, steps)
      )
      if theirs and abs(mine - theirs) > allowed:
        ratios.setdefault(run.arm, mine / theirs)
  for arm, ratio in ratios.items():
    yield (
      f'{arm} has merged {ratio:.2f} times the tokens of {baseline}, so its '
      'gap is no comparison at equal tokens.'
    )


def _without_effect(
  runs: Sequence[design.Run],
  grid: design.Grid,
  totals: Mapping[str, reader.Row],
) -> Iterator[str]:
  """Yields a sentence for each setting of the grid that has changed no result."""
  for path in grid:
    groups: dict[str, list[tuple[object, ...]]] = {}
    for run in runs:
      if not run.is_added and (found := totals.get(run.folder)):
        others = repr((run.seed, {**run.settings, path: None}))
        is_simulated = run.config.launch.runtime == 'virtual'
        result = (
          found['params_digest'],
          found['eval_loss'],
          is_simulated and found['wall_s'],
        )
        groups.setdefault(others, []).append(result)
    compared = [x for x in groups.values() if len(x) > 1]
    if compared and all(len(set(x)) == 1 for x in compared):
      yield f'All values of {path} give the same model, so it may have no effect.'


class Results(NamedTuple):
  """What the folders of some runs contain."""

  rows: list[reader.Row]
  evaluations: list[reader.Row]
  curves: dict[str, list[comparison.Curve]]  # By arm.
  totals: dict[str, reader.Row]  # Of the complete runs, by folder.
  # The curves of the other metrics, by metric and arm.
  metrics: dict[str, dict[str, list[comparison.Curve]]]


def _against_parallel(
  runs: Sequence[design.Run], totals: Mapping[str, reader.Row]
) -> Iterator[design.Run]:
  """Yields arms with the best `parallel_*` arm of their seed as the baseline."""
  rows = {
    x.folder: totals.get(x.folder, {'status': summary.FAILED}) for x in runs
  }
  for group in design.beside_parallel_arms(runs):
    rivals = [x for x in group if design.is_parallel(x)]
    best = next(
      iter(_by_arm([rows[x.folder] | {'arm': x.arm} for x in rivals]))
    )
    by_seed = {x.seed: x.folder for x in rivals if x.arm == best}
    yield from (x._replace(baseline=by_seed[x.seed]) for x in group)


def gap(
  row: reader.Row, baseline: str, totals: Mapping[str, reader.Row]
) -> float | None:
  """Returns a run's relative excess of held-out loss over its baseline."""
  mine, other = row['eval_loss'], totals.get(baseline, {}).get('eval_loss')
  return (mine - other) / abs(other) if mine is not None and other else None


def _metric_curves(
  evaluations: Sequence[reader.Row],
) -> dict[str, comparison.Curve]:
  """Returns the curve of each held-out metric of one run."""
  found: dict[str, comparison.Curve] = {}
  for row in evaluations:
    for name, x in row.items():
      if name.startswith(scalars.EVAL) and x is not None:
        curve = found.setdefault(name, comparison.Curve([], [], []))
        curve.seconds.append(row['time_s'])
        curve.tokens.append(row['tokens_trained'])
        curve.losses.append(x)
  return found


def _timed(curve: comparison.Curve, run: design.Run) -> comparison.Curve:
  """Real seconds must not stand beside simulated ones."""
  unknown = [math.nan] * len(curve.seconds)
  return curve if run.is_timed else curve._replace(seconds=unknown)


def untimed(runs: Iterable[design.Run]) -> list[str]:
  """Returns a sentence about the arms without a simulated time, if there are any."""
  arms = ', '.join(dict.fromkeys(x.arm for x in runs if not x.is_timed))
  text = f'These arms ran as one program, and have no simulated time or traffic: {arms}.'
  return [text] if arms else []


def read_runs(
  runs: Sequence[design.Run], workdir: pathlib.Path, errors: Mapping[str, str]
) -> Results:
  """Reads the folder of each run that has no error."""
  paths = list(dict.fromkeys(path for x in runs for path in x.settings))
  read = Results([], [], {}, {}, {})
  for run in runs:
    name = {'arm': run.arm, 'seed': run.seed} | {
      x: run.settings.get(x) for x in paths
    }
    found: reader.Row = {'status': summary.FAILED}
    if run.folder not in errors:
      folder = overview.load(workdir / RUNS / run.folder)
      found = comparison.totals(folder)
      found[_OPTIMIZER] = description.of_baseline(folder)
      evaluations = comparison.evaluations(folder)
      if not run.is_timed:
        found['wall_s'] = None
        evaluations = [x | {'time_s': None} for x in evaluations]
      read.evaluations.extend(name | x for x in evaluations)
      if found['status'] != summary.UNFINISHED:
        read.curves.setdefault(run.arm, []).append(
          _timed(comparison.held_out_curve(folder), run)
        )
        own = _metric_curves(evaluations) | comparison.merge_curves(folder)
        for key, curve in own.items():
          read.metrics.setdefault(key, {}).setdefault(run.arm, []).append(
            _timed(curve, run)
          )
        found['flaw'] = flaw(folder, found) or None
        tokens = (
          found['tokens_merged'] or 0
        ) - folder.history.totals.first_tokens
        read.totals[run.folder] = found | {'own_tokens': tokens}
    metrics = (x for x in found if x.startswith((scalars.EVAL, scalars.MERGE)))
    read.rows.append({
      **name,
      **{x: found.get(x) for x in _KEYS},
      'gap': None,
      'error': errors.get(run.folder),
      'workdir': f'{RUNS}/{run.folder}',
      'tokens_merged': found.get('tokens_merged'),
      **{x: found[x] for x in metrics if found[x] is not None},
      'resumes': found.get('resumes', 0),
      _OPTIMIZER: found.get(_OPTIMIZER),
      'flaw': found.get('flaw'),
    })  # fmt: skip
  best = {x.folder: x.baseline for x in _against_parallel(runs, read.totals)}
  for run, row in zip(runs, read.rows, strict=True):
    row['gap'] = gap(row, run.baseline, read.totals)
    if best:
      row[_PARALLEL_GAP] = gap(row, best.get(run.folder, ''), read.totals)
  return read


def clock_of(runs: Sequence[design.Run]) -> str:
  """Returns the word for the time that these runs measure."""
  is_real = any(
    x.config.launch.runtime != 'virtual' for x in runs if x.is_timed
  )
  return 'real' if is_real else 'simulated'


def _trend(
  runs: Sequence[design.Run],
  grid: design.Grid,
  read: Results,
  workdir: pathlib.Path,
) -> str:
  """Draws the held-out loss against the grid's only number, if it has one."""
  if not (path := trends.varied(grid)):
    return ''
  lines: dict[str, dict[float, list[float]]] = {}
  baselines: dict[str, dict[float, list[float]]] = {}
  members: dict[str, list[reader.Row]] = {}
  for run, row in zip(runs, read.rows, strict=True):
    if not run.is_added:
      parts = (x for x in run.arm.split(', ') if x != f'{path}={row[path]}')
      is_parallel = (
        config_lib.resolve(run.config).preset == presets.DATA_PARALLEL
      )
      name = figures.label(', '.join(parts))
      name = name or (design.BASELINE if is_parallel else 'islands')
      members.setdefault(name, []).append(row)
      for group, folder in (lines, run.folder), (baselines, run.baseline):
        losses = group.setdefault(name, {}).setdefault(row[path], [])
        if (loss := read.totals.get(folder, {}).get('eval_loss')) is not None:
          losses.append(loss)
  named: dict[str, trends.Line] = {}
  for name, line in lines.items():
    marks = [f'{x["flaw"]} at {x[path]:g}' for x in members[name] if x['flaw']]
    named[name + f' ({", ".join(dict.fromkeys(marks))})' * bool(marks)] = line
  is_shared = len({repr(x) for x in baselines.values() if any(x.values())}) == 1
  for name, line in baselines.items():
    if any(line.values()):
      named[design.BASELINE + f' for {name}' * (not is_shared)] = line
  return trends.write(workdir, path, named, 'eval_loss', 'held-out loss')


def _charts(read: Results, workdir: pathlib.Path, clock: str) -> Iterator[str]:
  """Draws each shown metric, in which every arm keeps its color."""
  curves = {'eval_loss': read.curves} | {
    name: read.metrics.get(name, {})
    for prefix in (scalars.EVAL, scalars.MERGE)
    for name in shown_metrics(read.rows, prefix)
  }
  for name, own in curves.items():
    marked = {_marked(x, read.rows): own.get(x, []) for x in read.curves}
    yield figures.write(marked, workdir, clock, name)


def write(
  runs: Sequence[design.Run],
  grid: design.Grid,
  workdir: pathlib.Path,
  errors: Mapping[str, str],
) -> tuple[list[reader.Row], str]:
  """Writes the tables, PAGE and figures, and returns the rows and the summary as text."""
  read = read_runs(runs, workdir, errors)
  rows, totals = read.rows, read.totals
  tables.write_csv(workdir / TABLE, rows)
  tables.write_csv(workdir / CURVES, read.evaluations)
  clock = clock_of(runs)
  metrics = shown_metrics(rows, scalars.EVAL)
  titles = {x: f'held-out {x.removeprefix(scalars.EVAL)}' for x in metrics}
  head = [*(x.format(clock=clock) for x in _HEAD), *titles.values()]
  arms, notes = (
    _arms(rows, metrics),
    [*_notes(rows, grid, clock), *untimed(runs)],
  )
  further = _baseline_columns(rows)
  head += further
  arms = [(*x, *more) for x, *more in zip(arms, *further.values(), strict=True)]
  against_parallel = [*_against_parallel(runs, totals)]
  warnings = [
    *unequal_tokens(runs, totals),
    *unequal_tokens(against_parallel, totals, 'the best parallel_* arm'),
    *_without_effect(runs, grid, totals),
    *earlier_runs.warnings(runs, workdir / RUNS),
  ]
  for line in warnings:
    logs.tell(logs.WARNING, line)
  tables.write(workdir / 'sweep_table', head, arms, [*notes, *warnings])
  charts = [_trend(runs, grid, read, workdir), *_charts(read, workdir, clock)]
  sections = (
    page.section('Held-out loss', *charts),
    page.section(
      'Results', page.table(head, arms), page.paragraphs([*warnings, *notes])
    ),
  )
  disk.write_atomic(workdir / PAGE, page.document('Sweep', sections, _STYLE))
  return rows, '\n'.join([comparison.as_text(head, arms), '', *notes])
