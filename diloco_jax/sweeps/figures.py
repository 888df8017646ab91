"""Draws the figures of sweeps and searches at the width of a paper's page."""

from collections.abc import Iterator, Mapping, Sequence
import contextlib
import logging
import math
import pathlib
import re
import statistics
import textwrap
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from diloco_jax.sweeps import tuned
from diloco_jax.sweeps import winners
from diloco_jax.telemetry import scalars
from diloco_jax.telemetry.analysis import comparison
from diloco_jax.telemetry.display import page
from diloco_jax.telemetry.display import svg

if TYPE_CHECKING:
  from matplotlib.artist import Artist
  from matplotlib.axes import Axes
  from matplotlib.axis import Axis

_STYLES = ('-', '--', ':', '-.')  # The colors repeat after ten arms.
_MARKERS = 'os^vDP<>Xp'  # They tell the arms apart without color.
SUFFIXES = ('.pdf', '.png', '.svg')
# The style, the color and the size of each kind of trial.
_TRIALS = {
  'other trials': ('o', '0.7', 3), 'further seeds': ('+', 'C0', 4),
  'only this value varies': ('o-', 'C0', 3), 'chosen on all seeds': ('*', 'C1', 9),
  'off the scale': ('d', '0.4', 4), tuned.DIVERGED: ('x', 'C3', 5),
  tuned.FAILED: ('s', 'k', 4),
}  # fmt: skip
_WIDTH_IN = 6.5
_LINE_CHARACTERS = 100  # About so many fit into the width.
_SETTINGS = {
  'font.size': 8, 'axes.titlesize': 8, 'xtick.labelsize': 7, 'ytick.labelsize': 7,
  'axes.spines.top': False, 'axes.spines.right': False, 'axes.grid': True,
  'grid.alpha': 0.3, 'lines.linewidth': 1.1, 'lines.markersize': 3,
  'text.parse_math': False, 'text.usetex': False,
  'axes.formatter.use_mathtext': False, 'axes.formatter.useoffset': False,
  'pdf.fonttype': 42,  # Many publishers reject the default, Type 3.
}  # fmt: skip


class Panel(NamedTuple):
  """The curves of one scenario.

  Attributes:
    curves: The curve of each seed, by arm. An arm without any keeps its color.
    title: The name of the scenario.
    target: A loss that a dotted line marks.
    absent: A line of text for each arm that has no result.
  """

  curves: Mapping[str, Sequence[comparison.Curve]]
  title: str = ''
  target: float | None = None
  absent: Sequence[str] = ()


def label(arm: str) -> str:
  """Returns an arm's name without the prefix that marks a function object."""
  return re.sub(r'(?<==)__object__:(?:__main___)?', '', arm)


def title(metric: str, split: str = 'held-out') -> str:
  """Returns the words for a key of a run's summary."""
  return re.sub('^eval_', f'{split} ', metric).removeprefix(scalars.MERGE)


def stem(name: str) -> str:
  """Returns the part of a file's name that stands for a metric or a setting."""
  return re.sub(r'\W', '_', short(name).removeprefix(scalars.EVAL))[:100]


def style(k: int) -> str:
  """Returns the marker and the line of the k-th arm."""
  return _MARKERS[k % 10] + _STYLES[k // 10 % len(_STYLES)]


def short(path: str) -> str:
  """Returns a tuned setting's path as tables and figures show it."""
  return path.removeprefix('method_args.')


def over_seeds(curves: Sequence[comparison.Curve]) -> np.ndarray:
  """Returns the seeds' curves as an array of the shape [seed, field, point].

  Seeds evaluate at about the same steps. One that has more evaluations than another
  is interpolated between its first and its final one.
  """
  count = min(len(x.losses) for x in curves)

  def resampled(values: np.ndarray) -> np.ndarray:
    at = np.linspace(len(values) - 1, 0, count)[::-1]
    return np.asarray(np.interp(at, np.arange(len(values)), values))

  return np.array([[resampled(x) for x in np.array(y, float)] for y in curves])


@contextlib.contextmanager
def drawing(
  path: pathlib.Path, count: int, columns_max: int, text_lines: int = 0
) -> Iterator[tuple[list['Axes'], dict[str, 'Artist']]]:
  """Yields panels and a legend to fill in, and then saves the figure."""
  import matplotlib as mpl
  from matplotlib import figure

  rows = math.ceil(count / columns_max)
  columns = math.ceil(count / rows)
  size = _WIDTH_IN, rows * (0.85 + 3 / max(1.5, columns) + 0.13 * text_lines)
  legend: dict[str, Artist] = {}
  with mpl.rc_context(), contextlib.ExitStack() as stack:
    mpl.rcParams.update(mpl.RcParams(_SETTINGS))
    # This library logs each table of a PDF's font.
    fonts = logging.getLogger('fontTools')
    stack.callback(fonts.setLevel, fonts.level)
    fonts.setLevel(logging.ERROR)
    whole = figure.Figure(size, layout='constrained')
    yield (
      [whole.add_subplot(rows, columns, k + 1) for k in range(count)],
      legend,
    )
    if legend:
      fitting = max(1, _LINE_CHARACTERS // (6 + max(map(len, legend))))
      whole.legend(
        legend.values(), legend, loc='upper center', bbox_to_anchor=(0.5, 0),
        ncols=fitting, frameon=False, columnspacing=1.2,
      )  # fmt: skip
    for suffix in SUFFIXES:
      whole.savefig(path.with_suffix(suffix), dpi=200, bbox_inches='tight')


def scale(axis: 'Axis', values: Sequence[float], ratio: float) -> None:
  """Makes an axis logarithmic if its values differ by more than a ratio."""
  from matplotlib import ticker

  low, high = min(values, default=0), max(values, default=0)
  if low <= 0 or high <= ratio * low:
    axis.set_major_locator(ticker.MaxNLocator('auto', steps=[1, 2, 5, 10]))
    return
  axes = axis.axes
  (axes.set_xscale if axis is axes.xaxis else axes.set_yscale)('log')
  steps = (1, 2, 5) if high < 12 * low else (1, 3) if high < 100 * low else (1,)
  axis.set_major_locator(ticker.LogLocator(subs=steps, numticks=7))
  axis.set_major_formatter(
    lambda x, _: f'{x:g}' if x > 9e-4 else f'{x:.0e}'.replace('-0', '-')
  )
  axis.set_minor_formatter(ticker.NullFormatter())


def draw_curves(
  path: pathlib.Path,
  panels: Sequence[Panel],
  x_label: str,
  y_label: str = 'held-out loss',
) -> None:
  """Draws each arm's mean, with a band for the range of its seeds."""
  width = _LINE_CHARACTERS // min(3, len(panels))
  notes = [
    [y for x in own.absent for y in textwrap.wrap(x, width)] for own in panels
  ]
  has_bands = False
  with drawing(path, len(panels), 3, max(map(len, notes))) as (grid, legend):
    for axes, panel, note in zip(grid, panels, notes, strict=True):
      ends, starts, values = [], [], []
      for k, (arm, own) in enumerate(panel.curves.items()):
        if not (own and all(x.losses for x in own)):
          continue
        points = over_seeds(own)
        seconds, tokens, means = points.mean(0)
        xs, color = tokens if x_label == 'tokens' else seconds, f'C{k}'
        if np.isnan(xs).all():  # It has no simulated time.
          continue
        every = max(1, len(xs) // 12)
        (legend[arm],) = axes.plot(
          xs, means, style(k), c=color, markevery=every
        )
        band = points.min(0)[2], points.max(0)[2]
        axes.fill_between(xs, *band, color=color, alpha=0.2, lw=0)
        has_bands |= len(own) > 1
        ends.append(xs[-1])
        starts.extend(xs[xs > 0])
        values.extend(means[np.isfinite(means)])
      if ends and max(ends) > 5 * min(ends):  # A fast arm would be a sliver.
        scale(axes.xaxis, starts, 5)
      else:
        axes.set_xlim(left=0)
      scale(axes.yaxis, values, 10)
      if panel.target is not None:
        target = axes.axhline(panel.target, c='0.3', ls=':', lw=0.8, zorder=1)
        legend.pop('target loss', None)  # It comes after all arms.
        legend['target loss'] = target
      below = '\n'.join([x_label, *note])
      axes.set(title=panel.title, xlabel=below, ylabel=y_label)
    if has_bands:
      (legend['range of the seeds'],) = axes.fill([], [], c='0.8', lw=0)


def _draw_search(
  axes: 'Axes', arm: tuned.Arm, path: str, maximize: bool
) -> dict[str, 'Artist']:
  """Draws the score against one value, and returns the entries of the legend."""
  first = [x for x in arm.trials if not x.confirms]
  scores = [x.score for x in first if x.score is not None]
  best = (max if maximize else min)(scores, default=0.0)
  distances = [abs(x - best) for x in scores if x != best] or [0.0]
  # A trial that has nearly diverged would flatten all others.
  limit = max(abs(best), 5 * statistics.median_low(distances))
  groups: dict[str, list[tuple[float, float]]] = {x: [] for x in _TRIALS}
  shown = []
  for trial in arm.trials:
    differing = {k for k in arm.searched if trial.values[k] != arm.best.get(k)}
    value, score = trial.values[path], trial.score
    if score is None or abs(score - best) > limit:
      kind = 'off the scale' if trial.status == tuned.OK else trial.status
      groups[kind].append((value, 0.04 if maximize else 0.96))
      continue
    shown.append(score)
    if trial.confirms:
      groups['further seeds'].append((value, score))
      continue
    kind = 'only this value varies' if differing <= {path} else 'other trials'
    groups[kind].append((value, score))
    if not differing:
      groups['chosen on all seeds'].append((value, score))
  legend: dict[str, Artist] = {}
  for kind, points in groups.items():
    if points:
      is_at_edge = kind in ('off the scale', tuned.DIVERGED, tuned.FAILED)
      place = axes.get_xaxis_transform() if is_at_edge else axes.transData
      marker, color, size = _TRIALS[kind]
      (legend[kind],) = axes.plot(
        *zip(*sorted(points), strict=True), marker, c=color, ms=size,
        transform=place, clip_on=False,
      )  # fmt: skip
  axes.margins(0.1, 0.2)
  scale(axes.xaxis, [x.values[path] for x in arm.trials], 3.9)
  scale(axes.yaxis, shown, 10)
  return legend


def draw_trials(path: pathlib.Path, found: tuned.Comparison) -> bool:
  """Draws a panel for each arm's searched values, and returns whether any exist."""
  arms = [x for x in found.searches if x.trials]
  pairs = [(x, k) for x in arms for k in x.varied or x.searched[:1]]
  if not pairs:
    for suffix in SUFFIXES:  # They would show the search of an earlier call.
      path.with_suffix(suffix).unlink(missing_ok=True)
    return False
  with drawing(path, len(pairs), 4) as (grid, legend):
    for axes, (arm, name) in zip(grid, pairs, strict=True):
      legend |= _draw_search(axes, arm, name, found.goal.maximize)
      mark = [f'({x})' for x in [winners.caveat(arm)] if x]
      axes.set_title('\n'.join([*textwrap.wrap(found.named(arm), 22), *mark]))
      axes.set(
        xlabel=short(name), ylabel=title(found.goal.metric, 'validation')
      )
  return True


def as_html(path: pathlib.Path, caption: str) -> str:
  """Returns a figure that has been drawn, for a self-contained page."""
  text = path.with_suffix('.svg').read_text('utf-8')
  image = text[text.index('<svg') :]
  return f'<figure>{image}{page.paragraphs([caption])}</figure>'


def write(
  curves: Mapping[str, Sequence[comparison.Curve]],
  workdir: pathlib.Path,
  clock: str,
  metric: str = 'eval_loss',
) -> str:
  """Writes the figures for both x axes, and returns the same charts as HTML."""
  by_time, by_tokens, bands, panel = [], [], {}, {}
  for arm, own in zip(map(label, curves), curves.values(), strict=True):
    panel[arm] = evaluated = [x for x in own if x.losses]
    if evaluated:
      points = over_seeds(evaluated)
      seconds, tokens, losses = points.mean(0).tolist()
      if not np.isnan(seconds).all():
        by_time.append(svg.Series(arm, seconds, losses))
      by_tokens.append(svg.Series(arm, tokens, losses))
      bands[arm] = points.min(0)[2].tolist(), points.max(0)[2].tolist()
  charts, y_label = [], title(metric)
  for name, lines, x_label in (
    ('time', by_time, f'{clock} time (s)'),
    ('tokens', by_tokens, 'tokens'),
  ):
    draw_curves(
      workdir / f'{stem(metric)}_by_{name}', [Panel(panel)], x_label, y_label
    )
    heading = f'{title(metric, "").strip().capitalize()} by {name}'
    charts.append(svg.line_chart(heading, lines, x_label, y_label, bands=bands))
  return page.charts(*charts)
