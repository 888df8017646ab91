"""The discrete cosine transform of a tensor, in chunks of at most 64 by 64.

A chunk's sides divide the tensor's. With `any_side` they are the largest such numbers,
and otherwise powers of two.
"""

import math

import jax
import jax.numpy as jnp
import numpy as np

SIDE = 64
Shape = tuple[int, ...]


def dct_matrix(length: int, any_side: bool = False) -> np.ndarray:
  """Returns the orthonormal DCT-II for the chunks of an axis of this length."""
  divisor = max(x for x in range(1, SIDE + 1) if length % x == 0)
  k = np.arange(divisor if any_side else math.gcd(length, SIDE))
  basis = np.cos(np.outer(k, k + 0.5) * np.pi / len(k))
  return np.array(basis / np.linalg.norm(basis, axis=1)[:, None], np.float32)


def bases(
  shape: Shape, any_side: bool = False
) -> tuple[np.ndarray, np.ndarray, int]:
  """Returns the transforms of both sides, and the number of chunks in a row."""
  rows, columns = math.prod(shape[:-1]), math.prod(shape[-1:])
  left, right = dct_matrix(rows, any_side), dct_matrix(columns, any_side)
  return left, right, columns // len(right)


def to_spectra(x: jax.Array, any_side: bool = True) -> jax.Array:
  """Returns the coefficients of each chunk as a row."""
  left, right, across = bases(x.shape, any_side)
  chunks = x.reshape(-1, len(left), across, len(right))
  spectra = jnp.einsum(
    'yhxw,ah,bw->yxab', chunks, left, right, precision='highest'
  )
  return spectra.reshape(-1, len(left) * len(right))


def from_spectra(
  spectra: jax.Array, shape: Shape, any_side: bool = True
) -> jax.Array:
  left, right, across = bases(shape, any_side)
  spectra = spectra.reshape(-1, across, len(left), len(right))
  return jnp.einsum(
    'yxab,ah,bw->yhxw', spectra, left, right, precision='highest'
  ).reshape(shape)
