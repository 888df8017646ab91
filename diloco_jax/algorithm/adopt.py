"""Putting a received fragment in place of the local one."""

from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np


def adopt_overwrite(local: Any, theta: Any) -> Any:
  """Returns `theta` in the dtypes of `local`, as in arXiv 2604.21428."""
  return jax.tree.map(lambda x, y: y.astype(x.dtype), local, theta)


def adopt_blend(local: Any, theta: Any, alpha: float) -> Any:
  """Returns `alpha * local + (1 - alpha) * theta` in the dtypes of `local`.

  The sum is computed in float32.

  Reference: Streaming DiLoCo (arXiv 2501.18512), algorithm 2.
  """

  def blend(x: jax.Array, y: jax.Array) -> jax.Array:
    mixed = alpha * x.astype(jnp.float32) + (1 - alpha) * y
    return mixed.astype(x.dtype)

  return jax.tree.map(blend, local, theta)


def adopt_rebase(
  local: Any, theta: Any, anchor: Any, delta_c: Any = None
) -> Any:
  """Returns `theta + (local - anchor) + delta_c`, which loses no local step.

  Args:
    local: The island's current value of the fragment.
    theta: The global value that it has just received.
    anchor: The global value that it received before.
    delta_c: The island's pseudo-gradient that `theta` includes, if any.

  Returns:
    The rebased fragment, in the dtypes of `local`.

  Example:
    An island went from 0 to 3, and the merged value 5 includes it up to 2.

    >>> local, theta, anchor, delta = jnp.array([3.0, 5.0, 0.0, -2.0])
    >>> print(algorithm.adopt_rebase(local, theta, anchor, delta))
    6.0
  """

  def rebase(x: Any, y: Any, z: Any, *c: Any) -> Any:
    moved = y + (x.astype(jnp.float32) - z)
    if c:
      moved = moved + c[0]
    return moved.astype(x.dtype)

  rest = () if delta_c is None else (delta_c,)
  return jax.tree.map(rebase, local, theta, anchor, *rest)


def rebase_shift(
  theta: Mapping[str, np.ndarray],
  anchor: Mapping[str, np.ndarray],
  delta_c: Mapping[str, np.ndarray] | None = None,
) -> dict[str, np.ndarray]:
  """Returns what `adopt_rebase` adds to `local`, up to rounding.

  It does not depend on `local`: it is computed off the step's path, and only
  one tensor goes to the device.
  """
  shift = {}
  for name, value in theta.items():
    moved = np.subtract(value, anchor[name], out=np.empty_like(value))
    if delta_c is not None:
      np.add(moved, delta_c[name], out=moved)
    shift[name] = moved
  return shift
