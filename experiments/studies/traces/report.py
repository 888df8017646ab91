"""Prints the tables of the study, and draws headline.png and recipe.png.

python -m experiments.studies.traces.report --g4dn=PATH
"""

import argparse
from collections.abc import Iterator, Sequence
import functools
import itertools
import json
import pathlib

from matplotlib import axes as axes_lib
from matplotlib import figure as figure_lib
import numpy as np

from diloco_jax.chaos import trace
from diloco_jax.telemetry.analysis.comparison import spread
from experiments import results
from experiments.studies.traces import headline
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
HEADLINE_NAMES = {
  'parallel_elastic_muon': 'Elastic data parallelism, Muon',
  'decoupled_muloco': 'Decoupled MuLoCo',
  'decoupled_diloco': 'Decoupled DiLoCo, as published',
  'diloco': 'DiLoCo in lock step',
}
TARGET_LOSS = 1.8  # Every run reaches it.
_HEADLINE_COLORS = dict(
  zip(HEADLINE_NAMES, ('k', 'C0', 'C1', 'C2'), strict=True)
)
_LOSS, _TIME = 'held-out loss, nats per byte', 'hours of the trace'


def stored() -> run.Study:
  return run.Study({}, results.reported_text(run.HERE))


def column(runs: Runs, key: str = 'eval_loss') -> np.ndarray:
  return np.array([x[key] for x in runs])


def _hours(seconds: np.ndarray, speedup: float = run.SPEEDUP) -> np.ndarray:
  return seconds * speedup / 3600


def headline_runs(link: str) -> dict[str, Runs]:
  text = results.reported_text(run.HERE)
  return {
    arm: headline.rows(headline.reported(arm, link, text), text)
    for arm in HEADLINE_NAMES
  }


def seconds_to(row: results.Row, target: float) -> float:
  """Returns when the held-out loss first reaches `target`, by interpolation."""
  for (before, high), (after, low) in itertools.pairwise(row['curve']):
    if low <= target:
      return float(np.interp(target, (low, high), (after, before)))
  raise ValueError(f'{row["arm"]} does not reach a held-out loss of {target}')


def _headline_rows() -> Iterator[str]:
  for link in headline.LINKS:
    found = headline_runs(link)
    for arm, runs in found.items():
      gaps = column(runs) / column(found['parallel_elastic_muon']) - 1
      seconds = (
        [seconds_to(x, TARGET_LOSS) for x in runs],
        column(runs, 'wall_s'),
      )
      sent = column(runs, 'bytes_up') + column(runs, 'bytes_down')
      merged = column(runs, 'tokens_merged') / column(runs, 'tokens_trained')
      cells = (
        link.capitalize(),
        HEADLINE_NAMES[arm],
        spread(column(runs).tolist(), '.3f'),
        spread(gaps.tolist(), '+.1%'),
        *(f'{_hours(np.mean(x), headline.SPEEDUP):.1f}' for x in seconds),
        f'{sent.mean() / 1e6:,.0f}',
        f'{merged.mean():.0%}',
      )
      yield f'| {" | ".join(cells)} |'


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
  yield from _headline_rows()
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


def _draw(
  axes: axes_lib.Axes,
  runs: Runs,
  label: str,
  color: str,
  speedup: float = run.SPEEDUP,
) -> None:
  """Plots the mean over the seeds, and their range."""
  curves = [np.array(x['curve']).T for x in runs]
  seconds = max((x[0] for x in curves), key=lambda x: x[-1])
  losses = np.array([np.interp(seconds, *x) for x in curves])
  hours = _hours(seconds, speedup)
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


def headline_figure(path: pathlib.Path) -> figure_lib.Figure:
  """Each panel ends with its last arm of islands, so data parallelism may go on."""
  figure = figure_lib.Figure((11, 5), layout='constrained')
  panels = figure.subplots(
    2, 2, sharex='col', sharey='row', height_ratios=(7, 2)
  )
  stays = trace.load(str(path), headline.SPEEDUP)
  trace_h = _hours(np.array(trace.last_change(stays)), headline.SPEEDUP)
  for (loss, pool), link in zip(panels.T, headline.LINKS, strict=True):
    found = headline_runs(link)
    ends = {k: column(x, 'wall_s').max() for k, x in found.items()}
    end_s = 1.25 * max(
      x for k, x in ends.items() if not k.startswith('parallel')
    )
    for arm, runs in found.items():
      label = HEADLINE_NAMES[arm]
      if ends[arm] > end_s:
        hours = _hours(column(runs, 'wall_s').mean(), headline.SPEEDUP)
        label += f' (reaches {column(runs).mean():.2f} after {hours:.0f} hours)'
      _draw(loss, runs, label, _HEADLINE_COLORS[arm], headline.SPEEDUP)
    seconds = np.arange(end_s)
    hours = _hours(seconds, headline.SPEEDUP)
    sizes = [sum(x.begin <= t < x.end for x in stays) for t in seconds]
    pool.step(hours, sizes, where='post', color='gray', lw=1)
    pool.axvspan(trace_h, hours[-1], color='0.92')
    pool.text(
      (trace_h + hours[-1]) / 2, 16, 'after\nthe trace',
      fontsize='small', ha='center', va='center',
    )  # fmt: skip
    pool.set(xlabel='hours', xlim=(0, hours[-1]), ylim=0)
    loss.set(title=f'{link.capitalize()} link', ylim=(1.45, 3.0))
    loss.legend(fontsize='small', loc='upper right')
  panels[0, 0].set(ylabel=_LOSS)
  panels[1, 0].set(ylabel='machines')
  return figure


def main() -> None:
  parser = argparse.ArgumentParser(description=__doc__)
  parser.add_argument(
    '--g4dn', required=True, type=functools.partial(run.checked_path, 'g4dn')
  )
  path = parser.parse_args().g4dn
  figures = {'headline': headline_figure(path), 'recipe': recipe_figure(path)}
  print(*rows(), sep='\n')
  for name, figure in figures.items():
    figure.savefig(
      run.HERE / f'{name}.png', dpi=100, metadata={'Software': None}
    )


if __name__ == '__main__':
  main()
