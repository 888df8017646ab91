"""The picture of a study: a value with its range over seeds."""

from collections.abc import Mapping, Sequence
import pathlib
from typing import Any

Curves = Mapping[str, Mapping[Any, Sequence[float]]]  # name -> x -> values


def draw(
  path: pathlib.Path,
  curves: Curves,
  xlabel: str = '',
  label: str = 'held-out loss, nats per byte',
) -> None:
  """Write a PNG.

  Args:
    path: of the file.
    curves: by name; numbers as x make lines, names make a row each.
    xlabel: of numbers.
    label: of the values.
  """
  import matplotlib

  matplotlib.use('Agg')
  from matplotlib import pyplot as plt

  xs = [x for points in curves.values() for x in points]
  named = any(isinstance(x, str) for x in xs)
  height = 0.8 + 0.3 * len(xs) if named else 3.6
  figure, axes = plt.subplots(figsize=(6.4, height))
  for name, points in curves.items():
    means = [sum(values) / len(values) for values in points.values()]
    lows = [m - min(x) for m, x in zip(means, points.values(), strict=True)]
    highs = [max(x) - m for m, x in zip(means, points.values(), strict=True)]
    style = {'marker': 'o', 'markersize': 4, 'capsize': 3, 'label': name}
    places = list(points)
    if named:
      axes.errorbar(means, places, xerr=(lows, highs), linestyle='', **style)
    else:
      axes.errorbar(places, means, yerr=(lows, highs), **style)
  if named:
    axes.invert_yaxis()
    axes.set_xlabel(label)
  else:
    if min(xs) > 0 and max(xs) > 10 * min(xs):
      axes.set_xscale('log', base=2)
    ticks = sorted(set(xs))
    axes.set_xticks(ticks, [f'{x:g}' for x in ticks])
    axes.set(xlabel=xlabel, ylabel=label)
  if len(curves) > 1:
    axes.legend()
  axes.grid(alpha=0.3)
  figure.savefig(path, dpi=90, bbox_inches='tight', metadata={'Software': None})
  plt.close(figure)
