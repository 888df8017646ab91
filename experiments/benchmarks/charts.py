"""Compares the CPU time of a report's charts with that of the same charts in matplotlib.

python -m experiments.benchmarks.charts
"""

from collections.abc import Callable
import io
import time

import numpy as np

from diloco_jax.telemetry.display import svg

CHARTS, LINES, POINTS = 12, 4, 200


def _own(xs: list[float], lines: list[list[float]]) -> str:
  series = [svg.Series(str(k), xs, ys) for k, ys in enumerate(lines)]
  return svg.line_chart('Loss', series, 'step', 'loss')


def _matplotlib(xs: list[float], lines: list[list[float]]) -> str:
  from matplotlib import figure  # Its import is part of the cost.

  drawing, text = figure.Figure(), io.StringIO()
  axes = drawing.subplots()
  for k, ys in enumerate(lines):
    axes.plot(xs, ys, label=str(k))
  axes.set(xlabel='step', ylabel='loss')
  axes.legend(loc='upper right')
  drawing.savefig(text, format='svg')
  return text.getvalue()


def _time_s(draw: Callable[[list[float], list[list[float]]], str]) -> float:
  xs = np.arange(POINTS, dtype=float).tolist()
  lines = np.random.default_rng(0).random((LINES, POINTS)).tolist()
  began = time.process_time()
  for _ in range(CHARTS):
    draw(xs, lines)
  return time.process_time() - began


if __name__ == '__main__':
  print(
    f'{CHARTS} charts take {_time_s(_own):.2f} CPU seconds, and'
    f' {_time_s(_matplotlib):.2f} in matplotlib.'
  )
