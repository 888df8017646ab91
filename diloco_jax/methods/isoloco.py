"""IsoLoCo: the merged update has equal singular values (arXiv 2607.03011).

  diloco-jax train --config=quickstart --config.method=isoloco

  For each matrix:  U Σ Vᵀ = mean Δ;  G = mean(Σ) U Vᵀ
  The outer step:   b ← μb + G;  Θ ← Θ - γ (G + μb)

For other tensors, G is the mean. It runs on all runtimes.

Departures from the paper: none are known. The built-in `merge='isotropic'` also
handles fragments and stacked layers, but drops the smallest singular values.
"""

from collections.abc import Sequence

import jax
import jax.numpy as jnp
import optax

from diloco_jax import algorithm
from diloco_jax.methods import common


def isotropic(x: jax.Array) -> jax.Array:
  if x.ndim != 2:
    return x
  u, singular_values, vt = jnp.linalg.svd(x, full_matrices=False)
  # By default, accelerators would round both factors to about three digits.
  return jnp.matmul(singular_values.mean() * u, vt, precision='highest')


@common.accepts_zero_weights
def merge(
  deltas: Sequence[common.Tensors], weights: jax.Array
) -> common.Tensors:
  merged, tree = jax.tree.flatten(algorithm.weighted_mean(deltas, weights))
  # A loop over the matrices of one shape compiles their SVD only once.
  for shape in sorted({x.shape for x in merged if x.ndim == 2}):
    places = [k for k, x in enumerate(merged) if x.shape == shape]
    stack = jax.lax.map(isotropic, jnp.stack([merged[k] for k in places]))
    for k, x in zip(places, stack, strict=True):
      merged[k] = x
  return dict(jax.tree.unflatten(tree, merged))


def make(
  setup: common.Setup,
  lr: common.AdamRate = 0.007071,
  outer_lr: float = 1.4,
  outer_momentum: float = 0.7585,
) -> common.Method:
  return common.Method(
    inner=common.clipped(common.adamw(setup, lr)),
    outer=optax.sgd(outer_lr, outer_momentum, nesterov=True),
    period=setup.period,
    messages=setup.merges,
    merge=merge,
  )
