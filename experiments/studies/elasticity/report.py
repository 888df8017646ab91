"""Prints the table of all runs, and draws results.png.

python -m experiments.studies.elasticity.report
"""

from collections.abc import Iterator, Sequence

from matplotlib import axes as axes_lib
from matplotlib import figure as figure_lib
import numpy as np

from diloco_jax.telemetry.analysis.comparison import spread
from experiments import results
from experiments.studies.elasticity import run

SEEDS = (1, 2, 3)
CALM, PARALLEL = 'islands, rate 0', 'data parallelism, rate 0'
# The changes of the loss in table 15(b) of arXiv 2604.21428.
PUBLISHED = {5: 0.0009, 6: -0.0001, 8: 0.0008, 16: 0.0023}


def column(arm: str, key: str = 'eval_loss') -> np.ndarray:
  wanted = {'arm': arm, 'text': results.reported_text(run.HERE)}.items()
  by_seed = {
    x['seed']: x[key] for x in results.read(run.HERE) if wanted <= x.items()
  }
  return np.array([by_seed[seed] for seed in SEEDS])


def change(arm: str) -> np.ndarray:
  """Compares an arm with the same run on four undisturbed islands."""
  family = arm.partition(',')[0]
  is_own = family in ('long run', 'elastic data parallelism')
  return column(arm) / column(family if is_own else CALM) - 1


def _parallel(rate: int, key: str = 'train_s') -> np.ndarray:
  return column(f'data parallelism, rate {rate}', key)


def _cells(arm: str) -> str:
  unmerged = 1 - column(arm, 'tokens_merged') / column(arm, 'tokens_trained')
  return (
    f'{column(arm).mean():.3f} | {spread(change(arm).tolist(), "+.1%")} | '
    f'{unmerged.mean():.1%} | {column(arm, "train_s").mean():,.0f}'
  )


def rows() -> Iterator[str]:
  return (f'| {name} | {_cells(name)} |' for name in run.ARMS)


def _draw(
  axes: axes_lib.Axes,
  xs: Sequence[int],
  by_seed: Sequence[np.ndarray],
  label: str,
) -> None:
  values = np.array(by_seed)
  axes.plot(xs, values.mean(1), marker='o', label=label)
  axes.fill_between(xs, values.min(1), values.max(1), alpha=0.2)
  axes.set_xticks(xs)
  axes.grid(alpha=0.3)
  axes.legend()


def main() -> None:
  print(*rows(), sep='\n')
  for failures in run.RATES:
    goodput = column(f'islands, rate {failures}', 'goodput').mean()
    print(f'goodput at rate {failures}: {goodput:.0%}')
  figure = figure_lib.Figure((11, 3.4), layout='constrained')
  loss, duration, growth = figure.subplots(1, 3)
  arms = [f'islands, rate {x}' for x in run.RATES]
  _draw(loss, run.RATES, [*map(column, arms)], 'Islands')
  _draw(
    loss,
    run.RATES,
    [_parallel(x, 'eval_loss') for x in run.RATES],
    'Data parallelism',
  )
  _draw(duration, run.RATES, [column(x, 'train_s') for x in arms], 'Islands')
  _draw(duration, run.RATES, [*map(_parallel, run.RATES)], 'Data parallelism')
  _draw(
    growth,
    run.GROWN,
    [100 * change(f'growth to {x}') for x in run.GROWN],
    'Measured',
  )
  _draw(
    growth,
    run.GROWN,
    [np.array([100 * x]) for x in PUBLISHED.values()],
    'The paper',
  )
  rate = 'failures of a worker in 1,000 steps'
  loss.set(xlabel=rate, ylabel='held-out loss, nats per byte')
  duration.set(xlabel=rate, ylabel='duration, simulated seconds', ylim=0)
  growth.set(
    xlabel='islands for half of the work', ylabel='change in held-out loss, %'
  )
  figure.savefig(run.HERE / 'results.png', dpi=100, metadata={'Software': None})


if __name__ == '__main__':
  main()
