"""Prints the tables of the study, and draws headline.png and recipe.png.

python -m experiments.studies.traces.report --g4dn=PATH
"""

import argparse
from collections.abc import Iterator, Sequence
import functools
import itertools
import json
import pathlib
import tempfile

from matplotlib import axes as axes_lib
from matplotlib import figure as figure_lib
import numpy as np

from diloco_jax.chaos import trace
from diloco_jax.telemetry.analysis.comparison import spread
from experiments import results
from experiments.studies.traces import run
from experiments.studies.traces import tuned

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
  'parallel_elastic': 'Data parallelism',
  'diloco': 'DiLoCo',
  'decoupled_diloco': 'Decoupled DiLoCo',
  'parallel_elastic_muon': 'Data parallelism',
  'muloco': 'MuLoCo',
  'decoupled_muloco': 'Decoupled MuLoCo',
}
TARGET_LOSS = 2.0  # Every run reaches it.
_HEADLINE_COLORS = 'k', 'C1', 'C0'  # Of the arms in a group.
_LINK_TITLES = {'fast': 'unlimited bandwidth', 'slow': 'slow link'}
_LOSS, _TIME = 'held-out loss, nats per byte', 'hours of the trace'


def stored() -> run.Study:
  return run.Study({}, results.reported_text(run.HERE))


def column(runs: Runs, key: str = 'eval_loss') -> np.ndarray:
  return np.array([x[key] for x in runs])


def _hours(seconds: np.ndarray, speedup: float = run.SPEEDUP) -> np.ndarray:
  return seconds * speedup / 3600


def headline_runs(arm: str, link: str) -> Runs:
  """Returns the final runs of an arm's winner, in the order of their seeds."""
  found = tuned.stored(arm, tuned.FINAL, results.reported_text(run.HERE))
  runs = sorted(
    (x for x in found if x['link'] == link), key=lambda x: x['seed']
  )
  if len(runs) < len(run.SEEDS):
    raise LookupError(f'{arm} is not stored; run the study first')
  return runs


def _headline_name(arm: str) -> str:
  is_bracketed = headline_runs(arm, 'fast')[0]['bracketed']
  return HEADLINE_NAMES[arm] + ' (not bracketed)' * (not is_bracketed)


def _megabytes(runs: Runs) -> float:
  return (
    float(np.mean(column(runs, 'bytes_up') + column(runs, 'bytes_down'))) / 1e6
  )


def seconds_to(row: results.Row, target: float) -> float:
  """Returns when the held-out loss first reaches `target`, by interpolation."""
  for (before, high), (after, low) in itertools.pairwise(row['curve']):
    if low <= target:
      return float(np.interp(target, (low, high), (after, before)))
  raise ValueError(f'{row["arm"]} does not reach a held-out loss of {target}')


def _headline_rows() -> Iterator[str]:
  for link, (optimizer, arms) in itertools.product(
    tuned.LINKS, tuned.GROUPS.items()
  ):
    for arm in arms:
      runs = headline_runs(arm, link)
      gaps = column(runs) / column(headline_runs(arms[0], link)) - 1
      seconds = (
        [seconds_to(x, TARGET_LOSS) for x in runs],
        column(runs, 'wall_s'),
      )
      cells = (
        f'{link.capitalize()}, {optimizer}',
        HEADLINE_NAMES[arm],
        f'{column(runs).mean():.3f}',
        spread(gaps.tolist(), '+.1%'),
        *(f'{_hours(np.mean(x), tuned.SPEEDUP):.1f}' for x in seconds),
        f'{_megabytes(runs):,.0f}',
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


def _draw_pool(axes: axes_lib.Axes, path: pathlib.Path, end_s: float) -> None:
  with tempfile.TemporaryDirectory() as folder:
    repeated = pathlib.Path(folder, 'trace.csv')
    repeated.write_text(tuned.repeated(path), encoding='utf-8')
    stays = trace.load(str(repeated), tuned.SPEEDUP)
  seconds = np.arange(end_s)
  hours = _hours(seconds, tuned.SPEEDUP)
  sizes = sum((x.begin <= seconds) & (seconds < x.end) for x in stays)
  axes.step(hours, sizes, where='post', color='gray', lw=1)
  axes.set(xlabel='simulated hours', xlim=(0, hours[-1]), ylim=0)


def headline_figure(path: pathlib.Path) -> figure_lib.Figure:
  """Has a row for each inner optimizer, and a column for each link."""
  figure = figure_lib.Figure((11, 7), layout='constrained')
  panels = figure.subplots(
    3, 2, sharex='col', sharey='row', height_ratios=(7, 7, 2)
  )
  for (*losses, pool), link in zip(panels.T, tuned.LINKS, strict=True):
    ends = []
    for axes, (name, arms) in zip(losses, tuned.GROUPS.items(), strict=True):
      for arm, color in zip(arms, _HEADLINE_COLORS, strict=True):
        runs = headline_runs(arm, link)
        ends.append(column(runs, 'wall_s').mean())
        label = (
          f'{_headline_name(arm)}: {column(runs).mean():.3f},'
          f' {_hours(ends[-1], tuned.SPEEDUP):.1f} h, {_megabytes(runs):,.0f} MB'
        )
        _draw(axes, runs, label, color, tuned.SPEEDUP)
      axes.set(title=f'{name}, {_LINK_TITLES[link]}', ylim=(1.55, 2.85))
      axes.legend(
        title='final loss, time, traffic in both directions', loc='upper right'
      )
    _draw_pool(pool, path, 1.03 * max(ends))
  for axes, label in zip(panels[:, 0], (_LOSS, _LOSS, 'machines'), strict=True):
    axes.set(ylabel=label)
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
