"""Tunes 16 islands and Muon data parallelism with `algorithm.diloco`.

  python -m experiments.studies.scaling.tune

Each arm tries the same number of changes on seed 0, and keeps those that lower
the held-out loss. Trials that are already in results.jsonl are not repeated.
"""

import pathlib

import jax

from diloco_jax import config as config_lib
from experiments import one_program
from experiments import results
from experiments.configs import study

Settings = dict[str, object]
HERE = pathlib.Path(__file__).parent
COMMON: Settings = {
  'steps': 1500,
  'inner.optimizer': 'muon',
  'inner.muon_momentum': 0.9,
  'inner.min_lr_ratio': 0.0,
  'sync.merge': 'mean',
  'sync.period': 12,
}
# The first entry of each arm is the best that was known, and is its start.
TRIALS: dict[str, list[Settings]] = {
  '16 islands': [
    {
      'islands': 16, 'data.batch': 2, 'inner.muon_lr': 0.036, 'inner.lr': 0.03,
      'inner.weight_decay': 0.0125, 'outer.lr': 1.0, 'outer.momentum': 0.8,
    },
    {'inner.muon_momentum': 0.7},
    {'outer.lr': 1.4, 'outer.momentum': 0.7},
    {'inner.schedule': 'wsd', 'inner.decay_fraction': 0.8},
    {'inner.muon_lr': 0.025},
    {'inner.lr': 0.015},
    {'outer.lr': 0.7, 'outer.momentum': 0.85},
    {'inner.muon_momentum': 0.95},
    {'inner.weight_decay': 0.025, 'inner.beta2': 0.99},
    {'sync.overlap': 1, 'inner.muon_momentum': 0.85},
    {'inner.lr': 0.05, 'inner.beta1': 0.8},
    {'sync.period': 6, 'sync.fragments': 6, 'outer.momentum': 0.7},
  ],
  'data parallelism': [
    {
      'islands': 1, 'data.batch': 32, 'inner.muon_lr': 0.028, 'inner.lr': 0.024,
      'inner.weight_decay': 0.1, 'outer.lr': 1.0, 'outer.momentum': 0.0,
      'sync.fragments': 1, 'sync.overlap': 0,
    },
    {'inner.weight_decay': 0.05},
    {'inner.muon_momentum': 0.95},
    {'inner.schedule': 'wsd', 'inner.decay_fraction': 0.8},
    {'inner.muon_lr': 0.02},
    {'inner.lr': 0.012},
    {'inner.beta2': 0.99},
    {'outer.lr': 0.7, 'outer.momentum': 0.6},
    {'outer.lr': 0.5, 'outer.momentum': 0.5},
    {'inner.muon_momentum': 0.85},
    {'inner.lr': 0.04, 'inner.beta1': 0.8},
    {'inner.weight_decay': 0.15},
  ],
}  # fmt: skip


def held_out_loss(arm: str, settings: Settings) -> float:
  for row in results.read(HERE):
    if row['settings'] == settings:
      return float(row['eval_loss'])
  config = study.get_config()
  config.update_from_flattened_dict(settings)
  loss = one_program.train(config_lib.resolve(config))[1]
  jax.clear_caches()
  trial = sum(x['arm'] == arm for x in results.read(HERE))
  row = {'arm': arm, 'trial': trial, 'eval_loss': loss, 'settings': settings}
  results.keep(HERE, row, key=('arm', 'trial'))
  return loss


def main() -> None:
  for arm, changes in TRIALS.items():
    best, lowest = COMMON, float('inf')
    for change in changes:
      loss = held_out_loss(arm, best | change)
      print(f'{arm}: held-out loss {loss:.4f} with {change}', flush=True)
      if loss < lowest:
        best, lowest = best | change, loss


if __name__ == '__main__':
  main()
