r"""Merging: the plain mean against radial-directional averaging.

Question: does RDA help, and the more so the more islands there are? And is it
better tensor by tensor, or with one norm for a whole fragment?

  python experiments/merge/run.py
"""

import pathlib
import sys

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2]))

from experiments import study

COUNTS = (2, 4, 8, 16)


def arm(islands: int, rule: str) -> study.Arm:
  return study.Arm(
    f'{rule}, {islands} islands',
    {'islands': islands, 'sync.merge': rule},
  )


ARMS = [
  *(arm(count, rule) for count in COUNTS for rule in ('mean', 'rda')),
  *(arm(count, 'rda_whole') for count in (4, 8)),
]


def tables(rows: list[study.Row]) -> str:
  body = []
  for steps in sorted({row['steps'] for row in rows}):
    for count in COUNTS:
      mean, rda = arm(count, 'mean').name, arm(count, 'rda').name
      found = [study.losses(rows, x, steps) for x in (mean, rda)]
      if all(found):
        losses = [study.spread(list(x.values())) for x in found]
        gain = study.against(rows, rda, mean, steps)
        whole = study.against(rows, arm(count, 'rda_whole').name, rda, steps)
        body.append((steps, count, len(found[1]), *losses, gain, whole))
  return study.table(
    ('steps', 'islands', 'seeds', 'held-out loss, plain mean',
     'held-out loss, RDA', 'RDA vs. plain mean', '`rda_whole` vs. RDA'),
    body,
  )  # fmt: skip


STUDY = study.Study(
  folder=pathlib.Path(__file__).parent,
  runs=study.all_seeds(ARMS),
  tables=tables,
  smoke=(arm(2, 'mean'), arm(2, 'rda')),
  curves=lambda rows: {
    rule: {count: arm(count, rule).name for count in COUNTS}
    for rule in ('mean', 'rda')
  },
  xlabel='islands',
)


if __name__ == '__main__':
  study.main(STUDY, __doc__)
