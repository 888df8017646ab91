"""Gives each island's optimizer random numbers of its own."""

import jax
import jax.numpy as jnp
from jax.typing import ArrayLike
import optax

from diloco_jax.algorithm import island_axis
from diloco_jax.pytrees import PyTree

# Folding in a small number would give one of the keys that `jax.random.split` returns.
_ISLANDS, _STEPS = 1 << 30, 1 << 31


def is_key(leaf: PyTree) -> bool:
  """Returns whether a leaf of a state is an array of typed random keys."""
  dtype = getattr(leaf, 'dtype', None)
  return dtype is not None and jnp.issubdtype(dtype, jax.dtypes.prng_key)


def are_shared(
  tx: optax.GradientTransformationExtraArgs, params: PyTree
) -> bool:
  """Returns whether an optimizer uses the island axis, and so may need equal keys."""
  state = jax.eval_shape(tx.init, params)
  for extra in ({}, {'value': 0.0, 'rate': 0.0, 'index': 0, 'progress': 0.0}):
    try:
      jax.eval_shape(tx.update, params, state, params, **extra)
    except Exception as error:  # A step reports any other error.
      if island_axis.is_unbound(error):
        return True
  return False


def folded(state: PyTree, island: ArrayLike = 0, step: int = 0) -> PyTree:
  """Returns an optimizer state with the keys of an island that begins at a step.

  Island 0 keeps its keys at step 0, so a single island trains as plain Optax does.
  """

  def fold(key: jax.Array) -> jax.Array:
    if key.ndim:
      return jax.vmap(fold)(key)
    own = jax.random.fold_in(key, _ISLANDS + island)
    key = jnp.where(island == 0, key, own)
    return jax.random.fold_in(key, _STEPS + step) if step else key

  return jax.tree.map(lambda x: fold(x) if is_key(x) else x, state)
