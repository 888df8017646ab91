r"""The period: how often fragments are merged, at equal tokens.

Question: how does the loss grow with H, the steps between two merges?

  python experiments/period/run.py
"""

import pathlib
import sys

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2]))

from experiments import study

PERIODS = (1, 2, 4, 8, 16, 32, 64, 128)


def arm(period: int) -> study.Arm:
  return study.Arm(
    f'H={period}',
    {'sync.period': period, 'sync.fragments': min(8, period)},
  )


ARMS = [arm(x) for x in PERIODS]
STUDY = study.Study(
  folder=pathlib.Path(__file__).parent,
  runs=study.all_seeds(ARMS),
  tables=lambda rows: study.arms_table(
    rows, ARMS, 'H=8', 'effective_h', 'inner_steps_total'
  ),
  smoke=(arm(8),),
  curves=lambda rows: {'': {x: arm(x).name for x in PERIODS}},
  xlabel='H, inner steps between merges of a fragment',
)


if __name__ == '__main__':
  study.main(STUDY, __doc__)
