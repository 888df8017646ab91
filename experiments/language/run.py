r"""Masked and mixed: does the gap to data-parallel training depend on the task?

Question: does a masked language model, or a mixture of experts, lose more to
data-parallel training at equal tokens than the dense language model does?

  python experiments/language/run.py

The models are those of quickstart.py, bert_tiny.py and moe_tiny.py.
"""

import dataclasses
import math
import pathlib
import sys

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2]))

from experiments import sweeps
from experiments.configs import bert_tiny
from experiments.configs import moe_tiny
from experiments.configs import quickstart

DENSE = 'dense'
CONFIGS = {
  DENSE: quickstart.get_config,
  'masked': bert_tiny.get_config,
  'mixture of experts': moe_tiny.get_config,
}
STEPS = 1500
DECOUPLED, DATA_PARALLEL = 'four islands', 'data-parallel'
SIDES = (DATA_PARALLEL, DECOUPLED)
# The best of parity/methods for both sides of the dense model. It is too high
# for the masked one, of which each side takes the best of three.
RATE = 1.2e-2
RATES = {'masked': (3e-3, 6e-3, RATE)}
SAME = {
  'data.sequence': 64,  # as in the other studies
  'checkpoint.every_s': 0.0,
  'metrics.tensorboard': False,
}


# Little text: most of a short run would be its evaluation.
SMOKE = {
  'data.path': str(sweeps.ROOT / 'diloco_jax' / 'protocol'),
  'data.sequence': 32,
}


def arm(model: str, side: str, rate: float = RATE, **more) -> sweeps.Arm:
  preset = {'preset': 'data_parallel'} if side == DATA_PARALLEL else {}
  return sweeps.Arm(
    f'{model}, {side}' + ('' if rate == RATE else f', lr {rate:g}'),
    {**SAME, **preset, 'inner.lr': rate, **more},
    start=CONFIGS[model],
  )


def tried(model: str, side: str) -> list[sweeps.Arm]:
  return [arm(model, side, rate) for rate in RATES.get(model, (RATE,))]


def remedy(name: str, rate: float, config: dict) -> sweeps.Arm:
  """Another exchange for the masked model; the comparison has none of them."""
  plain = arm('masked', DECOUPLED, rate, **config)
  return dataclasses.replace(plain, name=f'{plain.name}, with {name}')


REMEDIES = (
  remedy('H=4', 3e-3, {'sync.period': 4, 'sync.fragments': 2}),
  remedy(
    'the plain mean and momentum 0.5',
    3e-3,
    {'sync.merge': 'mean', 'outer.momentum': 0.5},
  ),
)


def runs(steps, seeds, rows):
  wanted = [sweeps.Run(x, seeds[0], steps) for x in REMEDIES]
  for model in CONFIGS:
    for side in SIDES:
      wanted += sweeps.narrowing(tried(model, side), (), 1)(steps, seeds, rows)
  return wanted


def best(rows: list[sweeps.Row], model: str, side: str, steps: int) -> str:
  """The name of the arm with the lowest loss at seed 0."""
  return min(
    (x.name for x in tried(model, side)),
    key=lambda name: sweeps.losses(rows, name, steps).get(0, math.inf),
  )


def gaps(rows: list[sweeps.Row], model: str, steps: int) -> list[float]:
  """By how many percent the islands' loss is higher, seed by seed."""
  together, apart = (
    sweeps.losses(rows, best(rows, model, side, steps), steps) for side in SIDES
  )
  both = sorted(apart.keys() & together.keys())
  return [100 * (apart[x] / together[x] - 1) for x in both]


def tables(rows: list[sweeps.Row]) -> str:
  body = []
  for steps in sorted({row['steps'] for row in rows}):
    dense = gaps(rows, DENSE, steps)
    for model in CONFIGS:
      found = gaps(rows, model, steps)
      if not found:
        continue
      holds = ''
      if model != DENSE and dense:
        most = sum(dense) / len(dense) + max(dense) - min(dense)
        mean = sum(found) / len(found)
        holds = f'{"yes" if mean <= most else "no"}, at most {most:+.1f} %'
      losses = (
        sweeps.losses(rows, best(rows, model, side, steps), steps).values()
        for side in SIDES
      )
      body.append(
        (
          steps,
          model,
          len(found),
          *(sweeps.spread(list(x)) for x in losses),
          sweeps.spread(found, '+.1f') + ' %',
          holds,
        )
      )
  table = sweeps.table(
    ('steps', 'model', 'seeds', DATA_PARALLEL, DECOUPLED, 'gap',
     "within the dense model's gap and its range"),
    body,
  )  # fmt: skip
  tuning = sweeps.arms_table(
    rows,
    [*(x for side in SIDES for x in tried('masked', side)), *REMEDIES],
    best(rows, 'masked', DATA_PARALLEL, STEPS),
  )
  return f'{table}\n\nThe masked model; lr {RATE:g} if not named:\n\n{tuning}'


STUDY = sweeps.Study(
  folder=pathlib.Path(__file__).parent,
  runs=runs,
  tables=tables,
  smoke=tuple(arm(x, DECOUPLED, **SMOKE) for x in CONFIGS if x != DENSE),
  curves=lambda rows: {
    side: {model: best(rows, model, side, STEPS) for model in CONFIGS}
    for side in SIDES
  },
  steps=STEPS,
)


if __name__ == '__main__':
  sweeps.main(STUDY, __doc__)
