"""Keeps a checkpoint from overriding an optimizer's hyperparameters."""

import jax
import jax.numpy as jnp
import optax

from diloco_jax.algorithm import hoisting
from diloco_jax.pytrees import PyTree

_INJECTED = jax.tree_util.GetAttrKey('hyperparams')


def reset(
  tx: optax.GradientTransformation,
  state: PyTree,
  params: PyTree,
  sharding: jax.sharding.Sharding | None = None,
) -> PyTree:
  """Returns `state` with the hyperparameters that `tx` starts with.

  `optax.inject_hyperparams` stores them in the state, so a restored state would
  bring back an earlier learning rate. Schedules keep their position.

  Args:
    tx: The optimizer.
    state: Its restored state.
    params: The parameters, or their shapes.
    sharding: Where the hyperparameters are placed.
  """
  with_paths, structure = jax.tree.flatten_with_path(state)
  leaves = [x for _, x in with_paths]
  places = [k for k, (path, _) in enumerate(with_paths) if _INJECTED in path]
  if not places:
    return state

  def initial() -> list[jax.Array]:
    zeros = jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), params)
    fresh = jax.tree.leaves(tx.init(zeros))
    return [jnp.asarray(fresh[k], leaves[k].dtype) for k in places]

  # The compiler drops everything but the hyperparameters.
  values = hoisting.jit(initial, 'initial', out_shardings=sharding)()
  for k, value in zip(places, values, strict=True):
    leaves[k] = value
  return jax.tree.unflatten(structure, leaves)
