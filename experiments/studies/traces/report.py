"""Prints the tables of the study, and draws recipe.png.

python -m experiments.studies.traces.report --g4dn=PATH
"""

import argparse
from collections.abc import Iterator, Sequence
import functools
import json
import pathlib

from matplotlib import axes as axes_lib
from matplotlib import figure as figure_lib
import numpy as np

from diloco_jax.chaos import trace
from diloco_jax.telemetry.analysis.comparison import spread
from experiments import results
from experiments.studies.traces import run

Runs = Sequence[results.Row]

POOLS = {'g4dn': 'G4dn', 'p3': 'P3'}
NAMES = {
  'diloco': 'DiLoCo in lock step',
  'parallel_elastic': 'Elastic data parallelism',
  'default_preset': 'Decoupled DiLoCo, the default preset',
  'decoupled_diloco': 'Decoupled DiLoCo, as published',
  'delayed_nesterov': 'Delayed Nesterov',
  'fedasync': 'FedAsync',
  'fedbuff': 'FedBuff',
  'cgad': 'CGAD',
  'fednova': 'FedNova, with SGD',
  'fedstale': 'FedStale',
}
_LOSS, _TIME = 'held-out loss, nats per byte', 'hours of the trace'


def stored() -> run.Study:
  return run.Study({}, results.reported_text(run.HERE))


def column(runs: Runs, key: str = 'eval_loss') -> np.ndarray:
  return np.array([x[key] for x in runs])


def _hours(seconds: np.ndarray) -> np.ndarray:
  return seconds * run.SPEEDUP / 3600


def _row(name: str, runs: Runs, reference: Runs) -> str:
  gaps = column(runs) / column(reference) - 1
  cells = (
    name,
    spread(column(runs).tolist(), '.3f'),
    spread(gaps.tolist(), '+.1%'),
    f'{_hours(column(runs, "wall_s")).mean():.1f}',
    f'{column(runs, "tokens_trained").mean():,.0f}',
    f'{column(runs, "tokens_merged").mean():,.0f}',
  )
  return f'| {" | ".join(cells)} |'


def _islands(runs: Runs) -> int:
  return int(json.loads(runs[0]['values'])['islands'])


def rows() -> Iterator[str]:
  for pool, name in POOLS.items():
    traced, mean, third = stored().recipe(pool)
    size, lost = (
      column(traced, x).mean() for x in ('mean_size', 'preemptions')
    )
    yield _row(
      f'{name}: {size:.1f} machines, {lost:.0f} preemptions', traced, mean
    )
    for runs in mean, third:
      yield _row(f'{_islands(runs)} steady machines', runs, mean)
  found = {arm: stored().reported(arm) for arm in NAMES}
  for arm in sorted(found, key=lambda x: column(found[x]).mean()):
    yield _row(NAMES[arm], found[arm], found['parallel_elastic'])


def _draw(axes: axes_lib.Axes, runs: Runs, label: str, color: str) -> None:
  """Plots the mean over the seeds, and their range."""
  curves = [np.array(x['curve']).T for x in runs]
  seconds = max((x[0] for x in curves), key=lambda x: x[-1])
  losses = np.array([np.interp(seconds, *x) for x in curves])
  hours = _hours(seconds)
  axes.plot(hours, losses.mean(0), color=color, label=label)
  axes.fill_between(
    hours, losses.min(0), losses.max(0), color=color, alpha=0.2, lw=0
  )
  axes.grid(alpha=0.3)


def recipe_figure(path: pathlib.Path) -> figure_lib.Figure:
  figure = figure_lib.Figure((8, 4.6), layout='constrained')
  loss, pool = figure.subplots(2, sharex=True, height_ratios=(5, 2))
  traced, mean, third = stored().recipe('g4dn')
  for runs, color in (third, 'C1'), (mean, 'gray'):
    _draw(loss, runs, f'{_islands(runs)} steady machines', color)
    pool.axhline(_islands(runs), color=color, lw=1)
  _draw(loss, traced, 'Spot machines', 'C0')
  stays = trace.load(str(path), run.SPEEDUP)
  seconds = np.arange(column(traced, 'wall_s').mean())
  sizes = [sum(x.begin <= t < x.end for x in stays) for t in seconds]
  pool.step(_hours(seconds), sizes, where='post')
  loss.set(ylabel=_LOSS)
  loss.legend()
  pool.set(xlabel=_TIME, ylabel='machines', xlim=0, ylim=0)
  return figure


def main() -> None:
  parser = argparse.ArgumentParser(description=__doc__)
  parser.add_argument(
    '--g4dn', required=True, type=functools.partial(run.checked_path, 'g4dn')
  )
  figure = recipe_figure(parser.parse_args().g4dn)
  print(*rows(), sep='\n')
  figure.savefig(run.HERE / 'recipe.png', dpi=100, metadata={'Software': None})


if __name__ == '__main__':
  main()
