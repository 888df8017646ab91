r"""Overlap: what a late merge costs, by the way it is adopted.

Question: how much does the loss grow with τ, the inner steps between capture
and adoption, under overwrite, blend and rebase?

  python experiments/overlap/run.py

In lock step, so that τ is exact.
"""

import pathlib
import sys

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2]))

from experiments import sweeps

OVERLAPS = (0, 1, 2, 5, 10)
WAYS = {
  'overwrite': {'sync.adopt': 'overwrite'},
  'blend': {'sync.adopt': 'blend', 'sync.alpha': 0.5},
  'rebase': {'sync.adopt': 'rebase'},
}


def arm(way: str, overlap: int) -> sweeps.Arm:
  return sweeps.Arm(
    f'{way}, τ={overlap}',
    {'sync.block': True, 'sync.overlap': overlap, **WAYS[way]},
  )


def tables(rows: list[sweeps.Row]) -> str:
  """Against what each way costs when nothing is late, and against the best."""
  body = [
    (
      steps,
      one.name,
      len(found),
      sweeps.spread(list(found.values())),
      sweeps.against(rows, one.name, arm(way, 0).name, steps),
      sweeps.against(rows, one.name, arm('overwrite', 0).name, steps),
    )
    for steps in sorted({row['steps'] for row in rows})
    for way in WAYS
    for one in (arm(way, x) for x in OVERLAPS)
    if (found := sweeps.losses(rows, one.name, steps))
  ]
  return sweeps.table(
    ('steps', 'arm', 'seeds', 'held-out loss, nats per byte',
     'loss vs. the same rule at τ=0', 'loss vs. overwrite, τ=0'),
    body,
  )  # fmt: skip


ARMS = [arm(way, overlap) for way in WAYS for overlap in OVERLAPS]
STUDY = sweeps.Study(
  folder=pathlib.Path(__file__).parent,
  runs=sweeps.narrowing(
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
  sweeps.main(STUDY, __doc__)
