"""Tunes 16 islands and Muon data parallelism with `algorithm.diloco`.

  python -m experiments.studies.pretraining.tune [ARM ...]

Each arm first tries its changes in turn on seed 0, and keeps those that lower the
held-out loss. One trial is about as noisy as their differences, so an evolution
strategy follows, which averages over trials and seeds. Trials that are already in
results.jsonl are not repeated.
"""

import sys
from typing import cast

import numpy as np

from experiments.studies.pretraining import trials
from experiments.studies.pretraining.trials import Settings

COMMON: Settings = {
  'islands': 16,
  'inner.optimizer': 'muon',
  'inner.schedule': 'wsd',
  'inner.min_lr_ratio': 0.0,
  'inner.muon_momentum': 0.9,
  'inner.beta1': 0.8,
  'inner.beta2': 0.99,
}
# The first entry of each arm is the best that was known, and is its start.
CHANGES: dict[str, list[Settings]] = {
  'islands': [
    {
      'sync.period': 24, 'sync.fragments': 8, 'sync.merge': 'mean',
      'sync.upload': 'int4', 'sync.download': 'int4',
      'inner.muon_lr': 0.018, 'inner.lr': 0.025, 'inner.weight_decay': 0.025,
      'inner.decay_fraction': 0.8, 'outer.lr': 1.0, 'outer.momentum': 0.8,
    },
    {'inner.muon_momentum': 0.7},
    {'outer.lr': 1.4, 'outer.momentum': 0.7},
    {'inner.weight_decay': 0.01},
    {'inner.lr': 0.0125},
    {'inner.muon_lr': 0.011},
    {'sync.merge': 'rda'},
    {'inner.decay_fraction': 0.4},
    {'inner.lr': 0.05},
    {'inner.weight_decay': 0.05},
    {'inner.muon_momentum': 0.95},
    {'outer.lr': 0.8, 'outer.momentum': 0.87},
    {'sync.fragments': 12},
    {'inner.warmup_steps': 200},
    {'inner.clip': 0.0},
    {'sync.upload': 'f32', 'sync.download': 'f32'},
    {'sync.overlap': 0},
    {'inner.muon_lr': 0.011, 'inner.lr': 0.015, 'outer.lr': 1.3},
    {'inner.muon_lr': 0.03, 'inner.lr': 0.04, 'outer.lr': 1.3, 'outer.momentum': 0.6},
    {'inner.muon_momentum': 0.85, 'inner.decay_fraction': 1.0},
    {'inner.beta1': 0.5},
    {'inner.beta2': 0.95},
    {'inner.beta2': 0.999},
    {'inner.beta1': 0.5, 'inner.beta2': 0.999, 'inner.lr': 0.05},
    {'inner.beta1': 0.5, 'inner.beta2': 0.999, 'inner.clip': 0.0},
    {'inner.beta1': 0.5, 'inner.beta2': 0.999, 'outer.lr': 1.2, 'outer.momentum': 0.75},
  ],
  'data_parallel': [
    {
      'preset': 'data_parallel', 'inner.muon_lr': 0.028, 'inner.lr': 0.024,
      'inner.weight_decay': 0.1, 'inner.decay_fraction': 0.8,
    },
    {'inner.weight_decay': 0.04},
    {'inner.muon_lr': 0.017},
    {'inner.muon_momentum': 0.95},
    {'inner.lr': 0.012},
    {'inner.decay_fraction': 0.4},
    {'inner.beta1': 0.9},
    {'inner.weight_decay': 0.02},
    {'inner.lr': 0.045},
    {'inner.muon_momentum': 0.8},
    {'inner.muon_lr': 0.04},
    {'inner.beta2': 0.95},
    {'inner.warmup_steps': 200},
    {'inner.clip': 0.0},
    {'inner.clip': 0.3},
    {'inner.decay_fraction': 1.0},
    {'inner.decay_fraction': 0.6},
    {'inner.muon_lr': 0.017, 'inner.lr': 0.015, 'inner.weight_decay': 0.1},
    {'inner.muon_lr': 0.04, 'inner.lr': 0.04, 'inner.weight_decay': 0.025},
    {'inner.muon_momentum': 0.85, 'inner.muon_lr': 0.022},
    {'inner.beta1': 0.5},
    {'inner.beta2': 0.999},
    {'inner.beta1': 0.7, 'inner.beta2': 0.999, 'inner.lr': 0.05},
    {'inner.weight_decay': 0.065},
    {'inner.muon_lr': 0.011, 'inner.weight_decay': 0.15},
    {'inner.muon_momentum': 0.7},
  ],
}  # fmt: skip
# These are other methods, which are only compared with the best change.
ALTERNATIVES: dict[str, list[Settings]] = {
  'islands': [
    {'sync.adopt': 'blend', 'sync.alpha': 0.5},
    {'sync.merge': 'isotropic'},
  ],
  'data_parallel': [
    {'inner.min_lr_ratio': 0.1},
    {'inner.schedule': 'cosine', 'inner.decay_fraction': 0.2},
  ],
}

# The factors by which the evolution strategy varies each setting.
FACTORS = {
  'inner.muon_lr': 1.3,
  'inner.lr': 1.4,
  'inner.weight_decay': 1.5,
  'inner.muon_momentum': 1.3,
  'inner.beta1': 1.4,
  'inner.beta2': 1.7,
  'outer.lr': 1.15,
  'outer.momentum': 1.2,
}
# These are varied and averaged as 1 - x.
DECAYS = ('inner.muon_momentum', 'inner.beta1', 'inner.beta2', 'outer.momentum')
GENERATION_SEEDS = (10, 11, 12, 13)
PARENTS = 4  # Of the eight trials in a generation.

Trial = tuple[float, Settings]


def _logarithms(settings: Settings) -> dict[str, float]:
  values = {k: cast(float, x) for k, x in settings.items() if k in FACTORS}
  return {k: np.log(1 - x if k in DECAYS else x) for k, x in values.items()}


def _values(logarithms: dict[str, float]) -> Settings:
  values = {k: float(f'{np.exp(x):.3g}') for k, x in logarithms.items()}
  return {k: round(1 - x, 6) if k in DECAYS else x for k, x in values.items()}


def _center(done: list[Trial]) -> Settings:
  """Returns the best trial, with the geometric means of the best few."""
  parents = [x for _, x in sorted(done, key=lambda x: x[0])[:PARENTS]]
  logarithms = [_logarithms(x) for x in parents]
  means = {k: float(np.mean([x[k] for x in logarithms])) for k in logarithms[0]}
  return parents[0] | _values(means)


def _try(arm: str, settings: Settings, change: Settings) -> Trial:
  loss = trials.held_out_loss(arm, settings | change)
  print(f'{arm}: held-out loss {loss:.4f} with {change}', flush=True)
  return loss, settings | change


def _generation(arm: str, center: Settings, seed: int) -> list[Trial]:
  """Tries four random directions from the center, and their opposites."""
  start, random = _logarithms(center), np.random.default_rng(seed)
  done = []
  for signs in random.choice([-1, 1], (PARENTS, len(FACTORS))):
    steps = dict(zip(FACTORS, signs * np.log([*FACTORS.values()]), strict=True))
    for side in (1, -1):
      change = _values({k: x + side * steps[k] for k, x in start.items()})
      done.append(_try(arm, center, change | {'seed': seed}))
  return done


def best(arm: str) -> Settings:
  """Returns the tuned settings of an arm, after running the missing trials."""
  found = COMMON
  done: list[Trial] = []
  for change in CHANGES[arm]:
    done.append(_try(arm, found, change))
    _, found = min(done, key=lambda x: x[0])
  for change in ALTERNATIVES[arm]:
    _try(arm, found, change)
  for seed in GENERATION_SEEDS:
    done = _generation(arm, _center(done), seed)
  return {k: x for k, x in _center(done).items() if k != 'seed'}


if __name__ == '__main__':
  for name in sys.argv[1:] or CHANGES:
    print(f'{name}: the result is {best(name)}')
