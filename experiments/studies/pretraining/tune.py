"""Tunes 16 islands and Muon data parallelism with `algorithm.diloco`, on seed 0.

  python -m experiments.studies.pretraining.tune [ARM ...]

Each arm tries its changes in turn, and keeps those that lower the held-out loss.
Trials that are already in results.jsonl are not repeated.
"""

import sys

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
  ],
}  # fmt: skip


def best(arm: str) -> Settings:
  """Returns the best settings of an arm, after running the missing trials."""
  found, lowest = COMMON, float('inf')
  for change in CHANGES[arm]:
    loss = trials.held_out_loss(arm, found | change)
    print(f'{arm}: held-out loss {loss:.4f} with {change}', flush=True)
    if loss < lowest:
      found, lowest = found | change, loss
  return found


if __name__ == '__main__':
  for name in sys.argv[1:] or CHANGES:
    best(name)
