r"""Overlap: what a late merge costs, by the way it is adopted.

Question: how much does the loss grow with τ, the inner steps between capture
and adoption, under overwrite, blend and rebase?

  python experiments/overlap/run.py

In lock step, so that τ is exact.
"""

import pathlib
import sys

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2]))

from experiments import study

OVERLAPS = (0, 1, 2, 5, 10)
WAYS = {
  'overwrite': {'sync.adopt': 'overwrite'},
  'blend': {'sync.adopt': 'blend', 'sync.alpha': 0.5},
  'rebase': {'sync.adopt': 'rebase'},
}


def arm(way: str, overlap: int) -> study.Arm:
  return study.Arm(
    f'{way}, τ={overlap}',
    {'sync.block': True, 'sync.overlap': overlap, **WAYS[way]},
  )


def tables(rows: list[study.Row]) -> str:
  """Against what each way costs when nothing is late, and against the best."""
  body = [
    (
      steps,
      one.name,
      len(found),
      study.spread(list(found.values())),
      study.against(rows, one.name, arm(way, 0).name, steps),
      study.against(rows, one.name, arm('overwrite', 0).name, steps),
    )
    for steps in sorted({row['steps'] for row in rows})
    for way in WAYS
    for one in (arm(way, x) for x in OVERLAPS)
    if (found := study.losses(rows, one.name, steps))
  ]
  return study.table(
    ('steps', 'arm', 'seeds', 'held-out loss, nats per byte',
     'loss vs. the same rule at τ=0', 'loss vs. overwrite, τ=0'),
    body,
  )  # fmt: skip


ARMS = [arm(way, overlap) for way in WAYS for overlap in OVERLAPS]
STUDY = study.Study(
  folder=pathlib.Path(__file__).parent,
  runs=study.narrowing(
    ARMS, [arm(way, overlap).name for way in WAYS for overlap in (0, 2, 10)]
  ),
  tables=tables,
  smoke=(arm('rebase', 2),),
  curves=lambda rows: {
    way: {x: arm(way, x).name for x in OVERLAPS} for way in WAYS
  },
  xlabel='τ, inner steps from capture to adoption',
)


if __name__ == '__main__':
  study.main(STUDY, __doc__)
