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
  """Yields the number of keys of each random draw."""
  for equation in jaxpr.eqns:
    if equation.primitive.name == 'random_bits':
      yield getattr(equation.invars[0].aval, 'size', 1)
  for inner in core.subjaxprs(jaxpr):
    yield from _draws(inner)


def draws_shared_noise(
  tx: optax.GradientTransformationExtraArgs, params: PyTree, islands: int
) -> bool:
  """Returns whether `update` draws new random numbers that all islands share.

  Under `jax.vmap`, a key has a mapped axis exactly if it depends on a mapped value. A
  constant key, as for the start of a power iteration, has neither axis and is no noise.
  So twice the steps and three times the islands double only the keys of shared noise.
  The axes are short, because `jax.vmap` repeats a debug callback for each element.
  """

  def in_a_step(state: PyTree, counts: PyTree, inputs: PyTree) -> PyTree:
    def on_an_island(own: PyTree, value: PyTree, island: PyTree) -> PyTree:
      known = counts | {'value': value, 'island': island, 'islands': islands}
      return tx.update(own, folded(state, island), own, **known)

    return jax.vmap(on_an_island, axis_name=island_axis.NAME)(*inputs)

  def stacked(length: int, tree: PyTree) -> PyTree:
    return jax.tree.map(
      lambda x: jax.ShapeDtypeStruct((length, *x.shape), x.dtype), tree
    )

  def keys(steps: int, mapped_islands: int) -> list[int]:
    traced = jax.make_jaxpr(jax.vmap(in_a_step, (0, 0, None)))(
      stacked(steps, jax.eval_shape(tx.init, params)),
      stacked(steps, keywords.of_a_step()),
      stacked(mapped_islands, (params, np.float32(0), np.int32(0))),
    )
    return [x for x in _draws(traced.jaxpr) if x]

  try:
    few = keys(1, 2)
    return bool(few) and any(
      more == 2 * x for x, more in zip(few, keys(2, 6), strict=True)
    )
  except Exception:  # A step reports what is wrong with the user's code.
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
