"""DeMo: decoupled momentum, with a small message in each step (arXiv 2411.19870).

  python -m experiments.methods demo

  Each island:  e ← βe + ηg;  s = IDCT(TopK(DCT(e)));  e ← e - s
  All of them:  Θ ← Θ - η (sign(mean s) + λΘ)

TopK keeps 32 coefficients of the discrete cosine transform of each chunk, which has
at most 64 by 64 values. With SGD inside and a period of 1, the pseudo-gradient is ηg.
It runs on all runtimes.

Departures from the paper: the gradient is clipped, β is tuned instead of 0.999, a
chunk's sides are powers of two, and a position has 16 bits. The mean is over all
islands, whereas the authors' code divides each coefficient by the number of islands
that sent it.
"""

import math

import jax
import jax.numpy as jnp
import numpy as np
import optax

from diloco_jax import algorithm
from experiments.methods import common

SIDE = 64
KEPT = 32


def dct_matrix(length: int) -> np.ndarray:
  """Returns the orthonormal DCT-II for the chunks of an axis of this length."""
  k = np.arange(math.gcd(length, SIDE))
  basis = np.cos(np.outer(k, k + 0.5) * np.pi / len(k))
  return np.float32(basis / np.linalg.norm(basis, axis=1, keepdims=True))


def bases(shape: tuple[int, ...]) -> tuple[np.ndarray, np.ndarray, int]:
  """Returns the transforms of both sides, and the number of chunks in a row."""
  rows, columns = math.prod(shape[:-1]), math.prod(shape[-1:])
  left, right = dct_matrix(rows), dct_matrix(columns)
  return left, right, columns // len(right)


class LargestFrequencies:
  """Sends the largest coefficients of each chunk, and their positions."""

  def encode(self, x: jax.Array) -> tuple[jax.Array, ...]:
    left, right, across = bases(x.shape)
    chunks = x.reshape(-1, len(left), across, len(right))
    spectra = jnp.einsum('yhxw,ah,bw->yxab', chunks, left, right)
    spectra = spectra.reshape(-1, len(left) * len(right))
    _, where = jax.lax.top_k(jnp.abs(spectra), min(KEPT, spectra.shape[1]))
    return jnp.take_along_axis(spectra, where, 1), where.astype(jnp.uint16)

  def decode(
    self, arrays: tuple[jax.Array, ...], shape: tuple[int, ...]
  ) -> jax.Array:
    (values, where), (left, right, across) = arrays, bases(shape)
    spectra = jnp.zeros((len(values), len(left) * len(right)))
    spectra = jnp.put_along_axis(spectra, where, values, 1, inplace=False)
    spectra = spectra.reshape(-1, across, len(left), len(right))
    return jnp.einsum('yxab,ah,bw->yhxw', spectra, left, right).reshape(shape)


def make(
  setup: common.Setup,
  lr: float = 0.02,
  error_decay: float = 0.9989,
  weight_decay: float = 0.04,
) -> common.Method:
  schedule = setup.schedule(lr)
  return common.Method(
    inner=common.clipped(optax.sgd(schedule)),
    outer=optax.chain(
      optax.scale_by_sign(),
      optax.add_decayed_weights(weight_decay),
      optax.scale_by_learning_rate(schedule),
    ),
    period=1,
    messages=setup.steps,
    upload=algorithm.custom_codec('dct', LargestFrequencies()),
    island_rule=algorithm.island_rules.error_feedback(error_decay),
  )
