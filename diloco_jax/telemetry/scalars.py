"""Names and averages the scalars that a task or a training loop reports.

A user's metric is logged as `train_NAME`. No built-in key of an island's row
has that prefix, so no name can replace one.
"""

from collections.abc import Iterable, Mapping
import math
import numbers
from typing import SupportsFloat

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError

Scalars = Mapping[str, SupportsFloat]  # Numbers, on the host or on a device.

TRAIN, EVAL = 'train_', 'eval_'
MERGE = (
  'merge_'  # Followed by a name that a callback's `on_merge` has returned.
)
UNREPORTED = 'unreported_merges'  # Those for which that callback was too slow.
SOURCE_LOSS = 'loss/'  # Followed by the name of a source of a mixture.
GRAD_NORM, LEARNING_RATE = 'grad_norm', 'learning_rate'
# It is 1 in a step whose gradient `gradient_limit` has scaled down.
GRAD_LIMITED = 'grad_limited'
BITS_PER_BYTE = 'bits_per_byte'
SKIPPED_BATCHES = 'skipped_batches'  # Held-out ones whose loss is not finite.


def check(metrics: object, call: str = 'island.step') -> None:
  """Raises UserError unless `metrics` maps names to scalars; reads no array."""
  expected = 'a dict from names to scalars'
  if not isinstance(metrics, Mapping):
    got = type(metrics).__name__
    raise UserError([Problem(f'{call}, metrics', got, expected, '')])
  for name, value in metrics.items():
    shape = getattr(value, 'shape', None)
    if not isinstance(name, str):
      got = f'a name of type {type(name).__name__}'
    elif shape == () or isinstance(value, numbers.Real):
      continue
    else:
      got = type(value).__name__ if shape is None else f'shape {shape}'
    where = f'{call}, metrics[{name!r}]'
    raise UserError([Problem(where, got, expected, '')])


def _read(value: SupportsFloat) -> float:
  try:
    return float(value)
  except (RuntimeError, TypeError, ValueError):  # Donated, or not real.
    return math.nan


def train_fields(steps: Iterable[Scalars]) -> dict[str, float]:
  """Returns the fields of an island's row; waits for values on a device.

  Each is the mean over the steps that report it, except for the learning rate,
  which is that of the last step.
  """
  values: dict[str, list[float]] = {}
  for metrics in steps:
    for name, value in metrics.items():
      key = name if name in (GRAD_NORM, LEARNING_RATE) else TRAIN + name
      values.setdefault(key, []).append(_read(value))
  return {
    key: x[-1] if key == LEARNING_RATE else sum(x) / len(x)
    for key, x in values.items()
  }
