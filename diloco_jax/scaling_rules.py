"""Hyperparameters as functions of a run's size.

The method `decoupled_muloco` and the `pretrain_*` configs share `values`, which
docs/pretraining.md states. A config passes references instead of numbers, so it uses
only arithmetic operators. The other rules give the default learning rates.
"""

import enum
import math
from typing import NamedTuple

MUON_MOMENTUM = 0.92
BETA1, BETA2 = 0.7, 0.995

# experiments/studies/pretraining tunes the values at these sizes.
_ISLANDS = 16
PERIOD = 24
_WIDTH = 32
NARROW = 64  # The small models' own default rates hold up to this width.


class Rate(enum.Enum):
  """What a learning rate drives."""

  ADAMW = enum.auto()  # All tensors.
  MUON = enum.auto()
  BESIDE_MUON = enum.auto()  # AdamW, for all but the hidden matrices.
  FACTOR = enum.auto()  # A factor of both rates of `values`.
  SPLUS = enum.auto()
  OUTER_ADAM = enum.auto()  # FedAdam's outer optimizer.


def adamw_limit(width: int, tokens: int) -> float:
  """Returns the highest default rate of a transformer, given one island's step."""
  if width <= NARROW:
    return math.inf
  return float(f'{0.0025 * (128 / width) * (tokens / 512) ** (1 / 3):.2g}')


def fine_tuning(kind: Rate, width: int, *, has_adapters: bool) -> float:
  """Returns the default rate for a published model. That of a factor is AdamW's."""
  rate = 1e-4 * 576 / width
  if kind is Rate.OUTER_ADAM:
    rate = 0.001  # At FedAdam's default τ, it then never amplifies an update.
  if has_adapters:
    rate *= 10
  elif kind is Rate.MUON:
    rate *= 0.2 * math.sqrt(width)  # Its steps are then as large as AdamW's.
  elif kind is Rate.SPLUS:
    rate *= 0.2 * width  # It divides its steps by the width.
  return float(f'{rate:.2g}')


class Values(NamedTuple):
  """The peak learning rates, the weight decay and the outer optimizer's values."""

  muon_lr: float
  adam_lr: float
  weight_decay: float
  outer_lr: float
  outer_momentum: float


def values(islands: float, period: float, width: float) -> Values:
  period, width = period / PERIOD, width / _WIDTH
  capped = (islands + _ISLANDS - abs(islands - _ISLANDS)) / 2  # Their minimum.
  scale = (capped / _ISLANDS) ** 0.25 / period**0.5
  return Values(
    muon_lr=0.015 * scale,
    adam_lr=0.035 * scale / width ** (1 / 6),
    weight_decay=0.32 / islands / width,
    outer_lr=1.2 - 0.5 / islands**0.5,
    outer_momentum=1 - 0.63 / islands ** (1 / 3) / width**0.2,
  )
