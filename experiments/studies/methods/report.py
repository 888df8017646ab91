"""Prints the table of README.md, and draws results.png.

python -m experiments.studies.methods.report
"""

from collections.abc import Iterator, Mapping, Sequence
import math
import sys

from matplotlib import axes as axes_lib
from matplotlib import figure as figure_lib
import numpy as np

from diloco_jax import methods
from diloco_jax.telemetry.analysis.comparison import spread
from experiments import results
from experiments.methods.training import Result
from experiments.studies.methods import run

NAMES = {
  'muloco': 'MuLoCo',
  'isoloco': 'IsoLoCo',
  'sparseloco': 'SparseLoCo',
  'demo': 'DeMo',
  'eager': 'Eager updates',
  'elastic': 'Elastic averaging',
  'des_loc': 'DES-LOC',
  'scaffold': 'SCAFFOLD',
  'qsr': 'QSR',
  'splus': 'SPlus',
  'diloco': 'DiLoCo',
  'local_adamw': 'Local AdamW',
  'parallel_adamw': 'Data parallelism, AdamW',
  'parallel_muon': 'Data parallelism, Muon',
  run.MULOCO: 'Decoupled MuLoCo',
}
_COLORS = {
  x: 'C0' if k in methods.SYNCHRONOUS else 'gray' for k, x in NAMES.items()
} | {NAMES[run.MULOCO]: 'C2'}
_KINDS = {
  'C0': 'Published method',
  'C2': 'Our method',
  'gray': 'Baseline',
  'C3': 'New method',
}


def _stored() -> dict[str, list[Result]]:
  text = results.reported_text(run.HERE)
  return {
    name: [
      Result(x['eval_loss'], x['bytes_sent']) for x in run.reported(arm, text)
    ]
    for arm, name in NAMES.items()
  }


def published() -> dict[str, list[Result]]:
  """Returns the result of each seed, by the name of the method."""
  if results.reported_text(run.HERE) != results.text():
    print(
      "warning: the stored results are for another Python's standard library, so"
      ' do not compare runs of this machine with them; train the baselines too',
      file=sys.stderr,
    )
  return _stored()


def _ranked(
  found: Mapping[str, Sequence[Result]],
) -> list[tuple[str, np.ndarray, float]]:
  """Returns the name, the losses and the megabytes of each method, the best first."""
  entries = (
    (name, np.array([x.held_out_loss for x in own]), own[0].bytes_sent / 1e6)
    for name, own in found.items()
  )
  return sorted(entries, key=lambda x: x[1].mean())


def rows() -> Iterator[str]:
  found = _stored()
  reference = [x.held_out_loss for x in found['DiLoCo']]
  for name, losses, megabytes in _ranked(found):
    gap = spread((losses / reference - 1).tolist(), '+.1%')
    yield f'| {name} | {spread(losses.tolist(), ".3f")} | {gap} | {megabytes:.3g} |'


def draw(axes: axes_lib.Axes, found: Mapping[str, Sequence[Result]]) -> None:
  """Plots each method's mean and range. Those that are not in the study are red."""
  ranked = _ranked(found)
  line = 0.04 * np.ptp([losses.mean() for _, losses, _ in ranked])
  labels: list[tuple[float, float]] = []
  dots = {}
  for name, losses, megabytes in ranked:
    color, mean = _COLORS.get(name, 'C3'), losses.mean()
    axes.plot(
      [megabytes] * 2, [losses.min(), losses.max()], color=color, alpha=0.5
    )
    (dots[color],) = axes.plot(megabytes, mean, 'o', color=color)
    # A label goes to the free side, and moves up until it is clear of the others.
    is_left = any(2 < x / megabytes < 4 for *_, x in ranked)
    is_left |= name in (NAMES[run.MULOCO], NAMES['qsr'])
    at = megabytes * (0.6 if is_left else 1.7)
    near = (y + line for x, y in labels if abs(math.log(x / at)) < 1)
    labels.append((at, max([mean, *near])))
    axes.annotate(
      name,
      (megabytes, mean),
      labels[-1],
      color=color,
      ha='right' if is_left else 'left',
      va='center',
      arrowprops={
        'arrowstyle': '-',
        'color': color,
        'lw': 0.5,
        'relpos': (is_left, 0.5),
      },
    )
  axes.set(
    xscale='log',
    xlabel='megabytes that each island uploads in the run',
    ylabel='held-out loss, nats per byte',
  )
  axes.set_xlim(right=24 * max(x for x, _ in labels))
  axes.legend(dots.values(), [_KINDS[x] for x in dots], loc='upper right')
  axes.grid(alpha=0.3)


def main() -> None:
  print(*rows(), sep='\n')
  figure = figure_lib.Figure((8, 5), layout='constrained')
  draw(figure.subplots(), _stored())
  figure.savefig(run.HERE / 'results.png', dpi=100, metadata={'Software': None})


if __name__ == '__main__':
  main()
