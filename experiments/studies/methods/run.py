"""Tunes each method of the gallery equally, and trains it with three other seeds.

  python -m experiments.studies.methods.run [METHOD ...]

Each trial is saved when it ends, and those in results.jsonl are not repeated.
"""

from collections.abc import Callable, Sequence
import functools
import itertools
import json
import math
import pathlib
import sys
import time

from diloco_jax import methods
from experiments import results
from experiments.methods import common
from experiments.methods import training

Values = dict[str, float]

HERE = pathlib.Path(__file__).parent
TRIALS = 12
TUNING_SEED, SEEDS = 0, (1, 2, 3)
_ADAM = {'lr': 0.02, 'b1': 0.8, 'b2': 0.99}
_OUTER = {'outer_momentum': 0.6, 'outer_lr': 1.0}
STARTS: dict[str, Values] = {
  'muloco': {'lr': 0.02, **_OUTER, 'adam_lr': 0.03},
  'isoloco': {'lr': 0.01, **_OUTER, 'outer_lr': 1.4},
  'sparseloco': {'lr': 0.01, 'outer_lr': 1.0, 'error_decay': 0.95},
  'demo': {'lr': 0.005, 'error_decay': 0.99, 'weight_decay': 0.04},
  'eager': {'lr': 0.01, 'outer_momentum': 0.4, 'outer_lr': 0.5},
  'elastic': {'lr': 0.01, 'outer_lr': 0.9, 'b1': 0.8},
  'des_loc': _ADAM,
  'scaffold': {'lr': 0.01, 'outer_lr': 1.0, 'b1': 0.8},
  'qsr': _ADAM,
  'splus': {'lr': 0.15, **_OUTER, 'adam_lr': 0.03},
  'diloco': {'lr': 0.01, **_OUTER},
  'local_adamw': _ADAM,
  'parallel_adamw': _ADAM,
  'parallel_muon': {'lr': 0.03, 'adam_lr': 0.03, 'momentum': 0.9},
}
# The search changes a value by this factor, or else by 2.
_FACTORS = {
  'outer_lr': 1.3,
  'outer_momentum': 1.4,
  'b2': 3.0,
  'error_decay': 3.0,
}
# For these, it changes 1 - x.
_DECAYS = ('b1', 'b2', 'momentum', 'outer_momentum', 'error_decay')


def _moved(values: Values, name: str, power: float) -> Values:
  factor, x = _FACTORS.get(name, 2.0) ** power, values[name]
  x = max(0.0, 1 - (1 - x) / factor) if name in _DECAYS else x * factor
  return values | {name: float(f'{x:.4g}')}


def search(loss: Callable[[Values], float], start: Values) -> Values:
  """Returns the best of TRIALS points of a coordinate search.

  Each value rises, or else falls, for as long as that lowers the loss. After all
  values have had their turn, the search continues with half the step size.
  """
  best, lowest, tried = start, loss(start), [start]
  for turn, name in itertools.product(range(TRIALS), start):
    before = best
    for sign in 1, -1:
      while (
        len(tried) < TRIALS
        and (values := _moved(best, name, sign / 2**turn)) not in tried
      ):
        tried.append(values)
        if (found := loss(values)) < lowest:
          best, lowest = values, found
      if best != before:
        break
  return best


@functools.cache
def _trainer() -> training.Trainer:
  return training.Trainer(common.Setup())


def trial(arm: str, seed: int, values: Values) -> results.Row:
  """Returns a stored trial, and trains it first if there is none."""
  key = {'arm': arm, 'seed': seed, 'values': json.dumps(values, sort_keys=True)}
  for row in results.read(HERE):
    if key.items() <= row.items():
      return row
  began_s = time.process_time()
  loss, sent = _trainer().train(methods.METHODS[arm], seed, **values)
  row = key | {
    'eval_loss': loss if math.isfinite(loss) else None,
    'bytes_sent': sent,
    'cpu_s': round(time.process_time() - began_s),
  }
  print(row, flush=True)
  results.keep(HERE, row, key=[*key])
  return trial(arm, seed, values)


def tuned(arm: str) -> Values:
  return search(lambda x: trial(arm, TUNING_SEED, x)['eval_loss'], STARTS[arm])


def reported(arm: str) -> list[results.Row]:
  values = tuned(arm)
  return [trial(arm, seed, values) for seed in SEEDS]


def main(arms: Sequence[str]) -> int:
  if unknown := [x for x in arms if x not in STARTS]:
    print(f'{unknown[0]} is not one of {", ".join(STARTS)}', file=sys.stderr)
    return 2
  for arm in arms or STARTS:
    losses = ', '.join(f'{x["eval_loss"]:.4f}' for x in reported(arm))
    print(f'{arm}: held-out losses {losses} with {tuned(arm)}', flush=True)
  return 0


if __name__ == '__main__':
  sys.exit(main(sys.argv[1:]))
