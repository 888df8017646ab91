"""The hyperparameters of Decoupled MuLoCo as functions of a run's size.

The method `decoupled_muloco` and the `pretrain_*` configs share these rules, which
docs/pretraining.md states. A config passes references instead of numbers, so the rules
use only arithmetic operators.
"""

from typing import NamedTuple

MUON_MOMENTUM = 0.92
BETA1, BETA2 = 0.7, 0.995

# experiments/studies/pretraining tunes the values at these sizes.
_ISLANDS = 16
_PERIOD = 24
_WIDTH = 32


class Values(NamedTuple):
  """The peak learning rates, the weight decay and the outer optimizer's values."""

  muon_lr: float
  adam_lr: float
  weight_decay: float
  outer_lr: float
  outer_momentum: float


def values(islands: float, period: float, width: float) -> Values:
  period, width = period / _PERIOD, width / _WIDTH
  capped = (islands + _ISLANDS - abs(islands - _ISLANDS)) / 2  # Their minimum.
  scale = (capped / _ISLANDS) ** 0.25 / period**0.5
  return Values(
    muon_lr=0.015 * scale,
    adam_lr=0.035 * scale / width ** (1 / 6),
    weight_decay=0.32 / islands / width,
    outer_lr=1.2 - 0.5 / islands**0.5,
    outer_momentum=1 - 0.63 / islands ** (1 / 3) / width**0.2,
  )
