"""Compares frozen parameters that each machine draws from the run's seed.

Their rounding depends on the platform, so a hash cannot compare them. A sketch
sums a few random projections of each tensor's direction and logarithmic norm.
Rounding hardly moves it, whereas a single tensor with other random numbers moves
every component by about 1.4.
"""

import hashlib
import math

import numpy as np
from numpy.typing import NDArray

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.pytrees import PyTree
from diloco_jax.storage import named

_COMPONENTS = 12
_VALUES_MAX = 4096  # Of each tensor.
_TOLERANCE = 0.03  # For one tensor; this allows for products in bfloat16.
_TOLERANCE_MAX = 0.6


def _projected(name: str, tensor: NDArray[np.generic]) -> NDArray[np.float64]:
  indices = np.linspace(0, tensor.size - 1, min(tensor.size, _VALUES_MAX))
  values = np.take(tensor, indices.astype(np.int64)).astype(np.float64)
  values = np.where(np.isfinite(values), values, 0.0)
  norm = float(np.linalg.norm(values))
  if not norm:
    return np.zeros(_COMPONENTS)
  features = np.append(values / norm, math.log(norm))
  # These signs do not depend on any library's random numbers.
  noise = hashlib.shake_128(name.encode()).digest(_COMPONENTS * len(features))
  signs = np.where(np.frombuffer(noise, np.int8) < 0, -1.0, 1.0)
  return np.asarray(signs.reshape(_COMPONENTS, -1) @ features)


def verified(params: PyTree, wanted: str, source: str) -> str:
  """Reads each tensor once, and returns the sketch of all.

  Args:
    params: The frozen parameters.
    wanted: The run's sketch, or '' if it has none.
    source: The folder that they come from, or '' for the seed.

  Raises:
    UserError: They differ from the run's by more than rounding.
  """
  tensors = named.leaves_by_name(params)
  sketch = np.sum([_projected(k, np.asarray(x)) for k, x in tensors.items()], 0)
  tolerance = min(_TOLERANCE * math.sqrt(len(tensors)), _TOLERANCE_MAX)
  if (
    wanted
    and np.abs(sketch - np.array(wanted.split(), float)).max() > tolerance
  ):
    problem = Problem(
      f'the frozen parameters from {source or "task.init"}',
      "other values than the run's",
      'the same values on every machine',
      "use the syncer's code, JAX version and random number settings, such as"
      " JAX_THREEFRY_PARTITIONABLE, or copy the run's folder `frozen`",
    )
    raise UserError([problem])
  return ' '.join(f'{x:.3f}' for x in sketch)
