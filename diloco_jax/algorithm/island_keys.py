"""Gives each island's optimizer random numbers of its own."""

from collections.abc import Iterator

import jax
from jax.extend import core
import jax.numpy as jnp
from jax.typing import ArrayLike
import numpy as np
import optax

from diloco_jax.algorithm import island_axis
from diloco_jax.algorithm import keywords
from diloco_jax.pytrees import PyTree

# Folding in a small number would give one of the keys that `jax.random.split` returns.
_ISLANDS, _STEPS = 1 << 30, 1 << 31
SHARED_NOISE = 'random numbers from a key that all islands share, so its noise does not average out'
OWN_NOISE = 'keep a jax.random.key in its state, or fold `island` into its key'


def is_key(leaf: PyTree) -> bool:
  """Returns whether a leaf of a state is an array of typed random keys."""
  dtype = getattr(leaf, 'dtype', None)
  return dtype is not None and jnp.issubdtype(dtype, jax.dtypes.prng_key)


def has_collectives(
  tx: optax.GradientTransformationExtraArgs, params: PyTree, islands: int
) -> bool:
  """Returns whether an optimizer uses the island axis, and so may need equal keys."""

  def step(params: PyTree) -> PyTree:
    known = keywords.of_a_step() | {'rate': 0.0, 'islands': islands}
    return tx.update(params, tx.init(params), params, **known)

  try:
    jax.eval_shape(step, params)
  except Exception as error:  # A step reports any other error.
    return island_axis.is_unbound(error)
  return False


def _draws(jaxpr: core.Jaxpr) -> Iterator[int]:
  """Yields the number of keys of each random draw, in the program's order."""
  for equation in jaxpr.eqns:
    if equation.primitive.name in ('random_bits', 'random_gamma'):
      yield getattr(equation.invars[0].aval, 'size', 1)
    for inner in core.jaxprs_in_params(equation.params):
      yield from _draws(inner)


def draws_shared_noise(
  tx: optax.GradientTransformationExtraArgs, params: PyTree, islands: int
) -> bool:
  """Returns whether `update` draws new random numbers that all islands share.

  Under `jax.vmap`, a key has a mapped axis exactly if it depends on a mapped value. So
  mapping over steps and islands multiplies the keys of shared noise by the steps alone.
  A constant key, as for the start of a power iteration, has neither axis and is no noise.
  """
  # The lengths differ, and are short: `jax.vmap` repeats each debug callback.
  mapped = max(islands, 2)
  steps = 3 if mapped == 2 else 2

  def update(state: PyTree, counts: PyTree, inputs: PyTree) -> PyTree:
    own, value, island = inputs
    known = counts | {'value': value, 'island': island, 'islands': islands}
    return tx.update(own, folded(state, island), own, **known)

  def stacked(length: int, tree: PyTree) -> PyTree:
    return jax.tree.map(
      lambda x: jax.ShapeDtypeStruct((length, *x.shape), x.dtype), tree
    )

  inputs = params, np.float32(0), np.int32(0)
  on_islands = jax.vmap(update, (None, None, 0), axis_name=island_axis.NAME)
  try:
    of_step = jax.eval_shape(tx.init, params), keywords.of_a_step()
    single = jax.make_jaxpr(update, axis_env=[(island_axis.NAME, mapped)])
    keys = list(_draws(single(*of_step, inputs).jaxpr))
    if not keys:
      return False
    traced = jax.make_jaxpr(jax.vmap(on_islands, (0, 0, None)))(
      *stacked(steps, of_step), stacked(mapped, inputs)
    )
  except Exception:  # A step reports what is wrong with the user's code.
    return False
  pairs = zip(keys, _draws(traced.jaxpr), strict=False)
  return any(more == steps * x > 0 for x, more in pairs)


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
