r"""Masked and mixed: does the gap to data-parallel training depend on the task?

Question: does a masked language model, or a mixture of experts, lose more to
data-parallel training at equal tokens than the dense language model does?

  python experiments/studies/language/run.py

The models are those of quickstart.py, bert_tiny.py and moe_tiny.py.
"""

import dataclasses
import math
import pathlib
import sys

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[3]))

from experiments import study
from experiments.configs import bert_tiny
from experiments.configs import moe_tiny
from experiments.configs import quickstart

STEPS = 1500
DECOUPLED, DATA_PARALLEL = 'four islands', 'data-parallel'
SIDES = (DATA_PARALLEL, DECOUPLED)
# The best learning rate for both sides of the dense model. It may be too
# high for the masked one, which takes the best of three.
RATE = 1.2e-2
RATES = (3e-3, 6e-3, RATE)
DENSE, MASKED, EXPERTS = 'dense', 'masked', 'mixture of experts'
TUNED = 'masked, warm-up 400'
CONFIGS = {
  DENSE: quickstart.get_config,
  MASKED: bert_tiny.get_config,
  TUNED: bert_tiny.get_config,
  EXPERTS: moe_tiny.get_config,
}
AS_DENSE = {
  'inner.warmup_steps': 50,
  'sync.merge': 'rda',
  'sync.period': 24,
  'sync.fragments': 12,
}
SAME = {
  'data.sequence': 64,  # as in the other studies
  'checkpoint.every_s': 0.0,
  'metrics.final_eval_tokens': 1 << 20,  # All of the held-out set.
  'metrics.tensorboard': False,
}


# Little text: most of a short run would be its evaluation.
SMOKE = {
  'data.path': str(study.ROOT / 'diloco_jax' / 'protocol'),
  'data.sequence': 32,
}


def arm(model: str, side: str, rate: float = RATE, **more) -> study.Arm:
  preset = {'preset': 'data_parallel'} if side == DATA_PARALLEL else {}
  own = AS_DENSE if model == MASKED else {}
  return study.Arm(
    f'{model}, {side}' + ('' if rate == RATE else f', lr {rate:g}'),
    {**SAME, **own, **preset, 'inner.lr': rate, **more},
    start=CONFIGS[model],
  )


def varied(plain: study.Arm, name: str, config: dict) -> study.Arm:
  return dataclasses.replace(
    plain, name=f'{plain.name}, with {name}', config={**plain.config, **config}
  )


def tried(model: str, side: str) -> list[study.Arm]:
  rates = RATES if model in (MASKED, TUNED) else (RATE,)
  return [arm(model, side, rate) for rate in rates]


def often(model: str, period: int) -> list[study.Arm]:
  """Islands that merge by the plain mean, with a shorter period."""
  config = {
    'sync.merge': 'mean',
    'sync.period': period,
    'sync.fragments': period // 2,
  }
  return [varied(arm(model, DECOUPLED), f'the mean and H={period}', config)]


# Name -> the arms of each side, of which the best at seed 0 counts.
PAIRS = {
  **{
    f'{model}, H=24': [tried(model, side) for side in SIDES]
    for model in (DENSE, EXPERTS, MASKED)
  },
  **{
    f'{model}, mean, H={h}': [tried(model, DATA_PARALLEL), often(model, h)]
    for model, h in ((TUNED, 8), (TUNED, 4), (DENSE, 4))
  },
}
_SLOW = arm(MASKED, DECOUPLED, 3e-3)
# One seed each; the comparison has none of them.
REMEDIES = (
  varied(_SLOW, 'H=4', {'sync.period': 4, 'sync.fragments': 2}),
  varied(
    _SLOW,
    'the plain mean and momentum 0.5',
    {'sync.merge': 'mean', 'outer.momentum': 0.5},
  ),
  varied(
    arm(MASKED, DECOUPLED, 6e-3), 'warm-up 400', {'inner.warmup_steps': 400}
  ),
  *(
    varied(arm(MASKED, side, 6e-3), 'batches of 32', {'data.batch': 32})
    for side in SIDES
  ),
)


def runs(steps, seeds, rows):
  wanted = [study.Run(x, seeds[0], steps) for x in REMEDIES]
  for pair in PAIRS.values():
    for arms in pair:
      wanted += study.narrowing(arms, (), 1)(steps, seeds, rows)
  return wanted


def best(rows: list[study.Row], arms: list[study.Arm], steps: int) -> str:
  """The name of the arm with the lowest loss at seed 0."""
  return min(
    (x.name for x in arms),
    key=lambda name: study.losses(rows, name, steps).get(0, math.inf),
  )


def losses(rows: list[study.Row], name: str, steps: int) -> list[dict]:
  """Of each side of a pair, by seed."""
  return [study.losses(rows, best(rows, x, steps), steps) for x in PAIRS[name]]


def gaps(rows: list[study.Row], name: str, steps: int) -> list[float]:
  """By how many percent the islands' loss is higher, seed by seed."""
  together, apart = losses(rows, name, steps)
  both = sorted(apart.keys() & together.keys())
  return [100 * (apart[x] / together[x] - 1) for x in both]


def tables(rows: list[study.Row]) -> str:
  body = []
  for steps in sorted({row['steps'] for row in rows}):
    for name in PAIRS:
      found = gaps(rows, name, steps)
      if not found:
        continue
      sides = (study.spread([*x.values()]) for x in losses(rows, name, steps))
      gap = study.spread(found, '+.1f', '%')
      body.append((steps, name, len(found), *sides, gap))
  table = study.table(
    ('steps', 'model', 'seeds', *(f'held-out loss, {x}' for x in SIDES),
     'loss gap'),
    body,
  )  # fmt: skip
  together, apart = PAIRS[f'{MASKED}, H=24']
  tuning = study.arms_table(
    rows,
    [*together, *tried(TUNED, DATA_PARALLEL), *apart, *REMEDIES],
    best(rows, together, STEPS),
  )
  caption = f'Tuning runs of the masked model (lr {RATE:g} unless stated):'
  return f'{table}\n\n{caption}\n\n{tuning}'


STUDY = study.Study(
  folder=pathlib.Path(__file__).parent,
  runs=runs,
  tables=tables,
  smoke=tuple(arm(x, DECOUPLED, **SMOKE) for x in (TUNED, EXPERTS)),
  curves=lambda rows: {
    side: {name: best(rows, pair[k], STEPS) for name, pair in PAIRS.items()}
    for k, side in enumerate(SIDES)
  },
  steps=STEPS,
)


if __name__ == '__main__':
  study.main(STUDY, __doc__)
