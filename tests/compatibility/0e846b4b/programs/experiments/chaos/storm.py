"""A storm: 120 faults an hour, of every kind, more than half on islands.

  python -m diloco_jax train --config=experiments/configs/storm.py \
    --workdir=runs/storm

Its config names this plan. The seed of the run draws order, moments, targets
and sizes.
"""

from diloco_jax.chaos import plan
from diloco_jax.chaos import real

UNTIL_S = 570.0  # the last strikes before this; the run takes 600 s
KILLS, FREEZES = 8, 3
# 20 faults in ten minutes; every kind once, and kills and freezes.
KINDS = (
  *(plan.CRASH_ISLAND,) * KILLS,
  *(plan.PAUSE,) * FREEZES,
  *(x for x in real.KINDS if x not in (plan.CRASH_ISLAND, plan.PAUSE)),
)
CRITERIA = real.Criteria(
  goodput_of_bound=0.95, live=0.85, participating=0.90, all_merge_again=True
)


def get_plan(islands: int, seed: int) -> real.RunPlan:
  return real.RunPlan(real.draw(seed, islands, KINDS, UNTIL_S), CRITERIA)
