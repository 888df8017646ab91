r"""Masked and mixed: does the gap to data-parallel training depend on the task?

Question: does a masked language model, or a mixture of experts, lose more to
data-parallel training at equal tokens than the dense language model does?

  python experiments/language/run.py

The models are those of quickstart.py, bert_tiny.py and moe_tiny.py.
"""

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
SAME = {
  # The quickstart's, which is also the best of parity/ for both sides.
  'inner.lr': 1.2e-2,
  'data.sequence': 64,  # as in the other studies
  'checkpoint.every_s': 0.0,
  'metrics.tensorboard': False,
}


# Little text: most of a short run would be its evaluation.
SMOKE = {
  'data.path': str(sweeps.ROOT / 'diloco_jax' / 'protocol'),
  'data.sequence': 32,
}


def arm(model: str, side: str, **more: object) -> sweeps.Arm:
  preset = {'preset': 'data_parallel'} if side == DATA_PARALLEL else {}
  return sweeps.Arm(
    f'{model}, {side}', {**SAME, **preset, **more}, start=CONFIGS[model]
  )


ARMS = [arm(x, side) for x in CONFIGS for side in (DATA_PARALLEL, DECOUPLED)]


def gaps(rows: list[sweeps.Row], model: str, steps: int) -> list[float]:
  """By how many percent the islands' loss is higher, seed by seed."""
  apart, together = (
    sweeps.losses(rows, arm(model, side).name, steps)
    for side in (DECOUPLED, DATA_PARALLEL)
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
        sweeps.losses(rows, arm(model, side).name, steps).values()
        for side in (DATA_PARALLEL, DECOUPLED)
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
  return sweeps.table(
    ('steps', 'model', 'seeds', DATA_PARALLEL, DECOUPLED, 'gap',
     "within the dense model's gap and its range"),
    body,
  )  # fmt: skip


STUDY = sweeps.Study(
  folder=pathlib.Path(__file__).parent,
  runs=sweeps.all_seeds(ARMS),
  tables=tables,
  smoke=tuple(arm(x, DECOUPLED, **SMOKE) for x in CONFIGS if x != DENSE),
  curves=lambda rows: {
    side: {model: arm(model, side).name for model in CONFIGS}
    for side in (DATA_PARALLEL, DECOUPLED)
  },
  steps=STEPS,
)


if __name__ == '__main__':
  sweeps.main(STUDY, __doc__)
