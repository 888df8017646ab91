"""IsoLoCo's merge (arXiv 2607.03011): equal singular values in each matrix.

For a mean pseudo-gradient U Σ Vᵀ, the outer optimizer receives mean(Σ) U Vᵀ.
"""

import jax
import jax.numpy as jnp
import numpy as np

from diloco_jax.algorithm.slices import Shape
from diloco_jax.algorithm.tensors import Tensor

# Above this shorter side, the Gram matrix's eigenvectors replace the SVD.
_EXACT_SIDE_MAX = 256
# Singular values below this fraction of the largest one may be rounding errors, of the
# Gram matrix or of the parameters whose difference is merged.
CUTOFF = 1e-3
# An eigendecomposition of side n takes as long as this many times n³ operations.
_EIGH_COST = 10
BLOCK = 2048  # The columns of a wide matrix that one CPU core multiplies.
_HIGHEST = jax.lax.Precision.HIGHEST


def _isotropic_matrix(x: jax.Array) -> jax.Array:
  if x.shape[0] > x.shape[1]:
    return _isotropic_matrix(x.T).T
  top = jnp.max(jnp.abs(x))  # Squares must neither overflow nor vanish.
  unit = x / jnp.where(top > 0, top, 1.0)
  if len(x) <= _EXACT_SIDE_MAX:
    u, values, vt = jnp.linalg.svd(unit, full_matrices=False)
    kept = values > CUTOFF * values[0]
    polar = jnp.matmul(u * kept[None], vt, precision=_HIGHEST)
  else:
    squares, u = jnp.linalg.eigh(jnp.matmul(unit, unit.T, precision=_HIGHEST))
    kept = squares > CUTOFF**2 * squares[-1]
    scaled = u * jnp.where(kept, jax.lax.rsqrt(squares), 0.0)[None]
    whitening = jnp.matmul(scaled, u.T, precision=_HIGHEST)
    polar = jnp.matmul(whitening, unit, precision=_HIGHEST)
  # The sum is tr Σ.
  return top * (jnp.sum(polar * unit) / jnp.maximum(kept.sum(), 1) * polar)


def _order(tensor: Tensor) -> list[int]:
  return [k for x in ('lb', 'i', 'o') for k in tensor.where(x)]


def as_matrices(delta: jax.Array, tensor: Tensor) -> jax.Array:
  """Returns a tensor's matrices as one array of [count, inputs, outputs]."""
  return delta.transpose(_order(tensor)).reshape(tensor.matrices(delta.shape))


def as_tensor(stack: jax.Array, shape: Shape, tensor: Tensor) -> jax.Array:
  """Inverts `as_matrices` for a tensor of this shape."""
  order = _order(tensor)
  moved = stack.reshape([shape[k] for k in order])
  return moved.transpose(np.argsort(order).tolist())


def merged(delta: jax.Array, tensor: Tensor) -> jax.Array:
  """Replaces the nonzero singular values of each matrix by their mean."""
  if tensor.matrices(delta.shape) is None:
    return delta
  found = jax.lax.map(_isotropic_matrix, as_matrices(delta, tensor))
  return as_tensor(found, delta.shape, tensor)


def _sides(shape: Shape, tensor: Tensor) -> tuple[int, int, int]:
  count, *sides = tensor.matrices(shape) or (0, 0, 0)
  return count, min(sides), max(sides)


def is_large(shape: Shape, tensor: Tensor) -> bool:
  """Returns whether a tensor's matrices are worth a core each."""
  return _sides(shape, tensor)[1] > _EXACT_SIDE_MAX


def serial_cost(shape: Shape, tensor: Tensor) -> int:
  """Returns the part of one matrix's `cost` that cannot use a second core."""
  _, short, long = _sides(shape, tensor)
  return short**2 * (3 * min(long, BLOCK) + (1 + _EIGH_COST) * short)


def cost(shape: Shape, tensor: Tensor) -> int:
  """Returns the operations of matrix products that take as long as its merge."""
  count, short, long = _sides(shape, tensor)
  return count * short**2 * (3 * long + (1 + _EIGH_COST) * short)
