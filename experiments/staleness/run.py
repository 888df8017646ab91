r"""Staleness: what it costs that values arrive late.

Question: how does the loss grow with the delay of every message, in inner
steps, when nobody waits? What if a round that is late already waits for nobody
beyond its quorum, as published, and not for a step as here? And if Δ is taken
against the newest Θ, and not against the value that the island came from?

  python experiments/staleness/run.py
"""

import pathlib
import sys

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2]))

from experiments import study
from experiments.staleness import against_theta

STEP_TOKENS = 4 * 8 * 64  # of all islands together
LONGEST = 4  # times as many global steps, at most
DELAYS = (0.0, 0.5, 1.0, 2.0, 4.0)  # one way, inner steps
# Where islands are merged one by one, Θ has always moved on when a Δ comes;
# with rounds an island holds the newest value of a fragment when it is asked.
ALONE = {
  'preset': 'async_diloco', 'sync.fragments': None, 'sync.period': None,
  'outer.rule': 'sgd', 'outer.lr': 0.5, 'outer.momentum': 0.0,
}  # fmt: skip
MISLED = 'one by one, Δ against Θ'
PUBLISHED = 'rebase, no least window'
WAYS = {
  'rebase': {'sync.adopt': 'rebase'},
  PUBLISHED: {'sync.adopt': 'rebase', 'sync.grace_steps_min': 0.0},
  'overwrite': {'sync.adopt': 'overwrite'},
  'one by one': ALONE,
  MISLED: ALONE,
}


def arm(way: str, delay: float, steps: int = 600) -> study.Arm:
  """Ends when so many tokens are merged: a delay stretches the period, and with it a
  run of so many global steps.
  """
  more = {'within': against_theta.against_theta} if way == MISLED else {}
  config = {
    'steps': LONGEST * steps,
    'inner.total_steps': steps,
    'sync.token_budget': STEP_TOKENS * steps,
  }
  return study.Arm(
    f'{way}, {delay:g} steps',
    WAYS[way] | config,
    network={'latency_s': delay},
    **more,
  )


def runs(steps, seeds, rows):
  return study.narrowing(
    [arm(way, delay, steps) for way in WAYS for delay in DELAYS],
    [arm(way, delay).name for way in WAYS for delay in (0.0, 2.0)],
  )(steps, seeds, rows)


ARMS = [arm(way, delay) for way in WAYS for delay in DELAYS]
STUDY = study.Study(
  folder=pathlib.Path(__file__).parent,
  runs=runs,
  tables=lambda rows: study.arms_table(
    rows,
    ARMS,
    ARMS[0].name,
    'effective_h',
    'islands_committed',
    'inner_steps_total',
  ),
  smoke=(arm('rebase', 2.0, study.SMOKE_STEPS),),
  curves=lambda rows: {
    way: {x: arm(way, x).name for x in DELAYS} for way in WAYS
  },
  xlabel='delay of every message, inner steps',
)

if __name__ == '__main__':
  study.main(STUDY, __doc__)
