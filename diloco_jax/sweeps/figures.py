"""Draws each arm's mean held-out metrics, with a band for the range of its seeds."""

from collections.abc import Mapping, Sequence
import pathlib
import re

import numpy as np

from diloco_jax.telemetry.analysis import comparison
from diloco_jax.telemetry.display import page
from diloco_jax.telemetry.display import svg

_STYLES = ('-', '--', ':', '-.')  # The colors repeat after ten arms.


def label(arm: str) -> str:
  """Returns an arm's name without the prefix that marks a function object."""
  return re.sub(r'(?<==)__object__:(?:__main___)?', '', arm)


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


def _draw(
  stem: pathlib.Path,
  lines: Sequence[svg.Series],
  bands: Mapping[str, svg.Band],
  x_label: str,
  y_label: str,
) -> None:
  from matplotlib import figure

  drawing = figure.Figure((6.4, 3.6))
  axes = drawing.subplots()
  drawn = []
  for k, x in enumerate(lines):
    style = _STYLES[k // 10 % len(_STYLES)]
    drawn += axes.plot(x.xs, np.array(x.ys, float), f'.{style}', color=f'C{k}')
    axes.fill_between(x.xs, *bands[x.name], color=f'C{k}', alpha=0.2, lw=0)
  axes.set(xlabel=x_label, xlim=(0, None))
  axes.set_ylabel(y_label, parse_math=False)
  axes.grid(alpha=0.3)
  names = [x.name for x in lines]
  legend = axes.legend(drawn, names, loc='upper left', bbox_to_anchor=(1, 1))
  for text in legend.get_texts():
    text.set_parse_math(False)
  for suffix in ('.png', '.svg'):
    drawing.savefig(stem.with_suffix(suffix), dpi=110, bbox_inches='tight')


def write(
  curves: Mapping[str, Sequence[comparison.Curve]],
  workdir: pathlib.Path,
  clock: str,
  metric: str = 'loss',
) -> str:
  """Writes the figures for both x axes, and returns the same charts as HTML."""
  by_time, by_tokens, bands = [], [], {}
  for arm, own in curves.items():
    if evaluated := [x for x in own if x.losses]:
      points = over_seeds(evaluated)
      seconds, tokens, losses = points.mean(0).tolist()
      by_time.append(svg.Series(label(arm), seconds, losses))
      by_tokens.append(svg.Series(label(arm), tokens, losses))
      bands[label(arm)] = points.min(0)[2].tolist(), points.max(0)[2].tolist()
  charts, y_label = [], f'held-out {metric}'
  stem = re.sub(r'\W', '_', metric)[:100]
  for name, lines, x_label in (
    ('time', by_time, f'{clock} time (s)'),
    ('tokens', by_tokens, 'tokens'),
  ):
    _draw(workdir / f'{stem}_by_{name}', lines, bands, x_label, y_label)
    title = f'{metric.capitalize()} by {name}'
    charts.append(svg.line_chart(title, lines, x_label, y_label, bands=bands))
  return page.charts(*charts)
