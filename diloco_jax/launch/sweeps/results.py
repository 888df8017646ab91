"""The table and the page of a sweep."""

from collections.abc import Iterator, Mapping, Sequence
import csv
import functools
import html
import io
import pathlib
import statistics

import numpy as np

from diloco_jax.config import serialization
from diloco_jax.fs import disk
from diloco_jax.launch.sweeps import design
from diloco_jax.telemetry import logs
from diloco_jax.telemetry import scalars
from diloco_jax.telemetry.analysis import comparison
from diloco_jax.telemetry.analysis import overview
from diloco_jax.telemetry.analysis import reader
from diloco_jax.telemetry.analysis import summary
from diloco_jax.telemetry.display import page
from diloco_jax.telemetry.display import svg

RUNS, TABLE, PAGE = 'runs', 'results.csv', 'sweep.html'
_LOSS = 'held-out loss'
# Wider than the differences for which `design` trains another baseline.
_TOKENS_TOLERANCE = 0.02
_STEPS_TOLERANCE = 5
_KEYS = (
  'status', 'eval_loss', 'tokens_trained', 'wall_s', 'effective_h', 'bytes_up',
  'bytes_down', 'traffic',
)  # fmt: skip
_HEAD = (
  'arm', 'seeds', 'held-out loss', 'gap to baseline, %', 'effective H',
  '{clock} s', 'MB sent', 'traffic',
)  # fmt: skip


def _values(rows: Sequence[reader.Row], key: str) -> list[float]:
  return [
    x[key] for x in rows if x['status'] == summary.OK and x[key] is not None
  ]


def _by_arm(rows: Sequence[reader.Row]) -> dict[str, list[reader.Row]]:
  """Groups the rows, with the lowest mean loss first."""
  found: dict[str, list[reader.Row]] = {}
  for row in rows:
    found.setdefault(row['arm'], []).append(row)

  def loss(arm: str) -> tuple[int, float]:
    losses = _values(found[arm], 'eval_loss')
    return len(found[arm]) - len(losses), statistics.fmean(losses or [0])

  return {arm: found[arm] for arm in sorted(found, key=loss)}


def _arms(rows: Sequence[reader.Row]) -> comparison.Table:
  table: comparison.Table = []
  for arm, own in _by_arm(rows).items():
    losses = _values(own, 'eval_loss')
    sent = zip(
      _values(own, 'bytes_up'), _values(own, 'bytes_down'), strict=True
    )
    means = (
      _values(own, 'effective_h'),
      _values(own, 'wall_s'),
      [(up + down) / 1e6 for up, down in sent],
    )
    table.append((
      arm,
      f'{len(losses)} of {len(own)}',
      comparison.spread(losses, '.4f'),
      comparison.spread([100 * x for x in _values(own, 'gap')], '+.2f'),
      *(statistics.fmean(x) if x else None for x in means),
      next((x['traffic'] for x in own if x['traffic']), None),
    ))  # fmt: skip
  return table


def _notes(
  rows: Sequence[reader.Row], grid: design.Grid, clock: str
) -> Iterator[str]:
  yield (
    f'The clock is {clock}. Values are means over the seeds, with their range. '
    'The traffic of data parallelism is computed for a ring all-reduce.'
  )
  on_grid = [x for x in rows if not x['arm'].startswith(design.BASELINE)]
  best = next(iter(_by_arm(on_grid).values()), [])
  for path, given in grid.items() if _values(best, 'eval_loss') else ():
    numbers = [
      x
      for x in given
      if isinstance(x, (int, float)) and not isinstance(x, bool)
    ]
    if len(set(numbers)) > 1 and best[0][path] in (min(numbers), max(numbers)):
      yield f'The best {path}, {best[0][path]}, is at the edge of the grid.'
  for row in rows:
    if row['status'] != summary.OK:
      yield f'{row["arm"]}, seed {row["seed"]}, failed: {row["error"]}'


def _unequal_tokens(
  runs: Sequence[design.Run], workdir: pathlib.Path, errors: Mapping[str, str]
) -> Iterator[str]:
  """Yields a sentence for each arm with other tokens than its baseline."""

  @functools.cache
  def own_tokens(name: str) -> tuple[float, float]:
    """Returns the tokens that a run has merged itself, and those of a step."""
    run = serialization.load(workdir / RUNS / name)
    totals = comparison.totals(overview.load(workdir / RUNS / name))
    tokens = (totals['tokens_merged'] or 0) - run.branch.tokens
    return tokens, tokens / max(
      1, (totals['global_step'] or 0) - run.branch.step
    )

  ratios: dict[str, float] = {}
  for run in runs:
    if run.baseline and not errors.keys() & {run.folder, run.baseline}:
      mine, _ = own_tokens(run.folder)
      theirs, per_step = own_tokens(run.baseline)
      allowed = max(_TOKENS_TOLERANCE * theirs, _STEPS_TOLERANCE * per_step)
      if theirs and abs(mine - theirs) > allowed:
        ratios.setdefault(run.arm, mine / theirs)
  for arm, ratio in ratios.items():
    yield (
      f'{arm} has trained on {ratio:.2f} times the tokens of its baseline, so its '
      'gap is no comparison at equal tokens.'
    )


def _draw(
  path: pathlib.Path, lines: Sequence[svg.Series], x_label: str
) -> None:
  from matplotlib import figure

  drawing = figure.Figure((6.4, 3.6))
  axes = drawing.subplots()
  drawn = [axes.plot(x.xs, np.array(x.ys, float), '.-')[0] for x in lines]
  axes.set(xlabel=x_label, ylabel=_LOSS, xlim=(0, None))
  axes.grid(alpha=0.3)
  legend = axes.legend(drawn, [x.name for x in lines], loc='upper right')
  if len(lines) > 5:  # It would hide the curves.
    legend.set_loc('upper left')
    legend.set_bbox_to_anchor((1, 1))
  for text in legend.get_texts():
    text.set_parse_math(False)
  drawing.savefig(path, dpi=110, bbox_inches='tight')


def _charts(
  curves: Mapping[str, Sequence[comparison.Curve]],
  workdir: pathlib.Path,
  clock: str,
) -> str:
  """Writes a figure for each x axis, and returns the same charts as HTML."""
  by_time, by_tokens = [], []
  for arm, own in curves.items():
    length = min(len(x.losses) for x in own)
    # Seeds evaluate at the same steps, and each ends with its final evaluation.
    points = [[[*v[: length - 1], v[-1]] for v in x] for x in own if length]
    if points:
      seconds, tokens, losses = np.array(points, float).mean(0).tolist()
      by_time.append(svg.Series(arm, seconds, losses))
      by_tokens.append(svg.Series(arm, tokens, losses))
  charts = []
  for name, lines, x_label in (
    ('time', by_time, f'{clock} time (s)'),
    ('tokens', by_tokens, 'tokens'),
  ):
    _draw(workdir / f'loss_by_{name}.png', lines, x_label)
    charts.append(svg.line_chart(f'Loss by {name}', lines, x_label, _LOSS))
  return page.charts(*charts)


def _callback_metrics(totals: reader.Row) -> reader.Row:
  prefixes = scalars.EVAL, scalars.MERGE
  return {
    k: x for k, x in totals.items() if k.startswith(prefixes) and x is not None
  }


def _read(
  runs: Sequence[design.Run], workdir: pathlib.Path, errors: Mapping[str, str]
) -> tuple[list[reader.Row], dict[str, list[comparison.Curve]]]:
  paths = list(dict.fromkeys(path for x in runs for path in x.settings))
  rows: list[reader.Row] = []
  curves: dict[str, list[comparison.Curve]] = {}
  for run in runs:
    found: reader.Row = {'status': summary.FAILED}
    if run.folder not in errors:
      folder = overview.load(workdir / RUNS / run.folder)
      found = comparison.totals(folder)
      curves.setdefault(run.arm, []).append(comparison.held_out_curve(folder))
    rows.append({
      'arm': run.arm,
      'seed': run.seed,
      **{x: run.settings.get(x) for x in paths},
      **{x: found.get(x) for x in _KEYS},
      'gap': None,
      'error': errors.get(run.folder),
      'workdir': f'{RUNS}/{run.folder}',
      **(_callback_metrics(found) if run.config.metrics.callback else {}),
    })  # fmt: skip
  losses = {x.folder: y['eval_loss'] for x, y in zip(runs, rows, strict=True)}
  for run, row in zip(runs, rows, strict=True):
    if row['eval_loss'] is not None and (other := losses.get(run.baseline)):
      row['gap'] = (row['eval_loss'] - other) / abs(other)
  return rows, curves


def write(
  runs: Sequence[design.Run],
  grid: design.Grid,
  workdir: pathlib.Path,
  errors: Mapping[str, str],
) -> tuple[list[reader.Row], str]:
  """Writes TABLE, PAGE and figures, and returns the rows and the summary as text."""
  rows, curves = _read(runs, workdir, errors)
  text = io.StringIO()
  columns = dict.fromkeys(k for x in rows for k in x)
  writer = csv.DictWriter(text, columns, lineterminator='\n')
  writer.writeheader()
  writer.writerows(rows)
  disk.write_atomic(workdir / TABLE, text.getvalue())
  clock = 'simulated' if runs[0].config.launch.runtime == 'virtual' else 'real'
  head = [x.format(clock=clock) for x in _HEAD]
  arms, notes = _arms(rows), list(_notes(rows, grid, clock))
  unequal = list(_unequal_tokens(runs, workdir, errors))
  for line in unequal:
    logs.tell(logs.WARNING, line)
  sections = (
    page.section('Held-out loss', _charts(curves, workdir, clock)),
    page.section(
      'Results',
      page.table(head, arms),
      *(f'<p>{html.escape(x)}</p>' for x in (*unequal, *notes)),
    ),
  )
  disk.write_atomic(workdir / PAGE, page.document('Sweep', sections))
  return rows, '\n'.join([comparison.as_text(head, arms), '', *notes])
