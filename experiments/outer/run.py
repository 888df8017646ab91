r"""The outer optimizer: rate and momentum against merges per fragment.

Question: which outer learning rate and momentum are good at both ends, with
few merges of each fragment and with many?

  python experiments/outer/run.py
"""

import pathlib
import sys

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2]))

from experiments import study

PERIODS = (6, 24, 96)  # 100, 25 and 6 merges of a fragment in 600 steps
OUTER = ((0.7, 0.9), (0.4, 0.9), (1.0, 0.5), (1.0, 0.0), (0.7, 0.5))


def arm(period: int, lr: float, momentum: float) -> study.Arm:
  return study.Arm(
    f'H={period}, {lr:g} / {momentum:g}',
    {
      'sync.period': period,
      'sync.fragments': min(12, period),
      'outer.lr': lr,
      'outer.momentum': momentum,
    },
  )


GRIDS = {x: [arm(x, *pair) for pair in OUTER] for x in PERIODS}


def runs(steps, seeds, rows):
  return [
    run
    for period, grid in GRIDS.items()
    for run in study.narrowing(grid, (arm(period, 0.7, 0.9).name,))(
      steps, seeds, rows
    )
  ]


STUDY = study.Study(
  folder=pathlib.Path(__file__).parent,
  runs=runs,
  tables=lambda rows: '\n\n'.join(
    study.arms_table(rows, grid, arm(period, 1.0, 0.0).name)
    for period, grid in GRIDS.items()
  ),
  smoke=(arm(6, 0.7, 0.9),),
  curves=lambda rows: {
    f'{lr:g} / {momentum:g}': {x: arm(x, lr, momentum).name for x in PERIODS}
    for lr, momentum in OUTER
  },
  xlabel='H, inner steps between merges of a fragment',
)


if __name__ == '__main__':
  study.main(STUDY, __doc__)
