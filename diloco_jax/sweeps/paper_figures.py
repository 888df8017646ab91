"""Chooses and draws the figures of a tuned comparison."""

from collections.abc import Iterator, Mapping, Sequence
import pathlib

from diloco_jax.sweeps import figures
from diloco_jax.sweeps import results
from diloco_jax.sweeps import tables
from diloco_jax.sweeps import trends
from diloco_jax.sweeps import tuned
from diloco_jax.sweeps import winners
from diloco_jax.telemetry import scalars
from diloco_jax.telemetry.analysis.reader import Row
from diloco_jax.telemetry.display import page

_TUNING = 'tuning'
TUNING_FILES = tuple(_TUNING + x for x in figures.SUFFIXES)
_Results = Sequence[tuple[tuned.Arm, Row]]  # Each arm in each scenario.


def _labels(found: _Results) -> dict[str, str]:
  """Returns each arm's entry in a legend. A mark names its scenarios, unless all."""
  marks: dict[str, dict[str, list[str]]] = {x.name: {} for x, _ in found}
  for arm, row in found:
    for mark in filter(None, [row['flaw'], winners.caveat(arm)]):
      marks[arm.name].setdefault(mark, []).append(str(arm.scenario))
  count = len(found) // len(marks)
  labels = {}
  for name, own in marks.items():
    parts = (
      k + f' in {", ".join(x)}' * (len(x) < count) for k, x in own.items()
    )
    labels[name] = name + f' ({"; ".join(parts)})' * bool(own)
  return labels


def _panels(
  found: _Results, reads: Mapping[str, results.Results], metric: str
) -> Iterator[figures.Panel]:
  """Yields each scenario's panel, in which only an arm with a result has curves."""
  labels, is_loss = _labels(found), metric == 'eval_loss'
  for scenario, read in reads.items():
    rows = [x for _, x in found if x['scenario'] == scenario]
    curves = read.curves if is_loss else read.metrics.get(metric, {})
    yield figures.Panel(
      {
        labels[x['arm']]: [] if x['error'] else curves.get(x['arm'], [])
        for x in rows
      },
      scenario if len(reads) > 1 else '',
      rows[0]['target_loss'] if is_loss else None,
      [f'{x["arm"]}: {tables.score(x)}' for x in rows if x['error']],
    )


def _metrics(goal: str, reads: Mapping[str, results.Results]) -> list[str]:
  """Returns the metrics whose curves are drawn, beginning with the tuned one."""
  rows = [x for read in reads.values() for x in read.rows]
  names = [goal, 'eval_loss']
  for prefix in scalars.EVAL, scalars.MERGE:
    names += results.shown_metrics(rows, prefix)
  known = {'eval_loss'}.union(*(x.metrics for x in reads.values()))
  return [x for x in dict.fromkeys(names) if x in known]


def _trend(
  comparison: tuned.Comparison,
  found: _Results,
  reads: Mapping[str, results.Results],
  workdir: pathlib.Path,
) -> str:
  if not comparison.varied:
    return ''
  ((path, values),), metric = comparison.varied.items(), comparison.goal.metric
  labels = _labels(found)
  lines: dict[str, dict[float, list[float]]] = {x: {} for x in labels.values()}
  for arm, row in found:
    totals, runs = (
      reads[arm.scenario].totals,
      [] if row['error'] else arm.finals,
    )
    scores = [totals[x.folder][metric] for x in runs]
    lines[labels[arm.name]][values[arm.scenario]] = scores
  y_label = figures.title(metric, comparison.split)
  return trends.write(workdir, path, lines, metric, y_label)


def write(
  comparison: tuned.Comparison,
  rows: Sequence[Row],
  reads: Mapping[str, results.Results],
  clock: str,
  workdir: pathlib.Path,
) -> str:
  """Draws the figures, and returns their section of the page.

  Args:
    comparison: The searches and their final runs.
    rows: The table's row for each of its arms.
    reads: The final runs of each scenario.
    clock: The word for the time that they measure.
    workdir: Receives the files.
  """
  found = list(zip(comparison.arms, rows, strict=True))
  parts = [_trend(comparison, found, reads, workdir)]
  for metric in _metrics(comparison.goal.metric, reads):
    path = workdir / f'{figures.stem(metric)}_by_time'
    panels = list(_panels(found, reads, metric))
    y_label = figures.title(metric, comparison.split)
    figures.draw_curves(path, panels, f'{clock} time (s)', y_label)
    caption = 'Lines are means over the seeds, and bands show their range.'
    parts.append(figures.as_html(path, caption))
  if figures.draw_trials(workdir / _TUNING, comparison):
    caption = 'A line joins the trials whose other values are the chosen ones.'
    caption += ' It shows the first seed, whereas the choice uses all three.'
    parts.append(figures.as_html(workdir / _TUNING, caption))
  return page.section('Figures', *parts)
