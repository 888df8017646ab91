"""Tunes each method of the gallery equally, and trains it with three other seeds.

  python -m experiments.studies.methods.run [METHOD ...]

Each trial is saved when it ends, and those in results.jsonl are not repeated.
Trials on another text, such as another Python's standard library, are never used.
"""

from collections.abc import Callable, Sequence
import functools
import itertools
import json
import math
import pathlib
import statistics
import sys
import time

from diloco_jax import methods
from diloco_jax.methods import common
from experiments import results
from experiments.methods import training

Values = dict[str, float]

HERE = pathlib.Path(__file__).parent
TRIALS = 12
TUNING_SEED, SEEDS = 0, (1, 2, 3)
# One trial can be lucky, so the best few are repeated with further seeds.
CANDIDATES, CONFIRMATION_SEEDS = 3, (4, 5)
# The pretraining study has tuned these. The first has the settings of `pretrain_tiny`.
RECIPE, MULOCO = 'recipe', 'decoupled_muloco'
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
  RECIPE: {},
  MULOCO: {},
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


def search(
  loss: Callable[[Values], float], start: Values, trials: int = 0
) -> Values:
  """Returns the best point of a coordinate search, which by default has TRIALS.

  Each value rises, or else falls, for as long as that lowers the loss. After all
  values have had their turn, the search continues with half the step size.
  """
  best, lowest, tried = start, loss(start), [start]
  for turn, name in itertools.product(range(TRIALS), start):
    before = best
    for sign in 1, -1:
      while (
        len(tried) < (trials or TRIALS)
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


def trial(arm: str, seed: int, values: Values, text: str = '') -> results.Row:
  """Returns a stored trial, and trains it first if there is none.

  `text` is the hash of a corpus, by default that of this machine.
  """
  key = {'arm': arm, 'seed': seed, 'values': json.dumps(values, sort_keys=True)}
  key['text'] = text or results.text()
  for row in results.read(HERE):
    if key.items() <= row.items():
      return row
  if key['text'] != results.text():
    raise LookupError(f'{key} is not stored, and this machine has another text')
  began_s = time.process_time()
  if arm in (RECIPE, MULOCO):
    loss, sent = _trainer().train_recipe(seed, '' if arm == RECIPE else arm)
  else:
    loss, sent = _trainer().train(methods.METHODS[arm], seed, **values)
  row = key | {
    'eval_loss': loss if math.isfinite(loss) else None,
    'bytes_sent': sent,
    'cpu_s': round(time.process_time() - began_s),
  }
  print(row, flush=True)
  results.keep(HERE, row, key=[*key])
  return trial(arm, seed, values)


def confirmed(loss: Callable[[int, Values], float], start: Values) -> Values:
  """Returns the search's candidate with the lowest mean loss over the tuning seeds."""
  tried: list[Values] = []

  def first_loss(values: Values) -> float:
    tried.append(values)
    return loss(TUNING_SEED, values)

  search(first_loss, start)
  if len(tried) == 1:
    return start
  seeds = TUNING_SEED, *CONFIRMATION_SEEDS
  return min(
    sorted(tried, key=lambda x: loss(TUNING_SEED, x))[:CANDIDATES],
    key=lambda x: statistics.mean(loss(seed, x) for seed in seeds),
  )


def tuned(arm: str, text: str = '') -> Values:
  if not STARTS[arm]:
    return {}
  return confirmed(
    lambda seed, x: trial(arm, seed, x, text)['eval_loss'], STARTS[arm]
  )


def reported(arm: str, text: str = '') -> list[results.Row]:
  values = tuned(arm, text)
  return [trial(arm, seed, values, text) for seed in SEEDS]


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
