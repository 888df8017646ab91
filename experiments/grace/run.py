r"""The grace window: does it make a quorum of one usable?

Question: with four fast and four slow islands, what do K=8, K=1 and K=1 with
a grace window do to goodput and loss?

  python experiments/grace/run.py

Four islands are 18 % slower than the others, and steps vary by 10 %.
"""

import pathlib
import sys

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2]))

from experiments import study

UNEQUAL = {'speeds': (1.0,) * 4 + (1 / 1.18,) * 4, 'step_cv': 0.1}


def arm(name: str, **sync: object) -> study.Arm:
  config = {f'sync.{k}': v for k, v in sync.items()}
  return study.Arm(name, {'islands': 8, **config}, compute=UNEQUAL)


ARMS = [
  arm('K=8, everyone waits', block=True, quorum=0, adopt='overwrite'),
  arm('K=8, nobody waits', quorum=8),
  arm('K=1 without grace', quorum=1, grace_steps_max=0.0),
  arm(
    'K=1 without grace, overwriting',
    quorum=1,
    grace_steps_max=0.0,
    adopt='overwrite',
  ),
  arm('K=1 with grace', quorum=1),
]
STUDY = study.Study(
  folder=pathlib.Path(__file__).parent,
  runs=study.all_seeds(ARMS),
  tables=lambda rows: study.arms_table(
    rows,
    ARMS,
    ARMS[1].name,
    'goodput',
    'islands_committed',
    'inner_steps_total',
  ),
  smoke=(ARMS[-1],),
  curves=lambda rows: study.names(ARMS),
)


if __name__ == '__main__':
  study.main(STUDY, __doc__)
