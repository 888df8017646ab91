"""Two methods for a pool that changes its size."""

import jax.numpy as jnp
import optax

from diloco_jax import algorithm
from diloco_jax import methods
from diloco_jax.methods import muloco
from diloco_jax.methods import parallel_elastic

# With these `method_overrides`, all but the outer optimizer is the config's.
KEPT = 'inner.optimizer sync.fragments sync.upload sync.download sync.guards'


def following_outer(setup: methods.Setup) -> methods.Method:
  """Gives each merge the recipe's outer values for its number of contributors.

  The formulas are those of docs/pretraining.md, for a width of 32.
  """

  def update(
    deltas: optax.Updates,
    trace: optax.Updates,
    params: optax.Params | None = None,
    *,
    contributions: algorithm.Contributions,
    **extra: object,
  ) -> tuple[optax.Updates, optax.Updates]:
    islands = jnp.count_nonzero(contributions.weights)
    learning_rate = 1.2 - 0.5 / islands**0.5
    momentum = 1 - 0.63 / islands ** (1 / 3)
    trace = optax.tree.add_scale(deltas, momentum, trace)
    step = optax.tree.add_scale(deltas, momentum, trace)
    return optax.tree.scale(-learning_rate, step), trace

  return muloco.make(setup)._replace(
    outer=optax.GradientTransformationExtraArgs(optax.tree.zeros_like, update),
    preset='decoupled_diloco',
  )


def elastic_muon(setup: methods.Setup) -> methods.Method:
  """Elastic data parallelism, with the ranking's values for Muon."""
  return parallel_elastic.with_optimizer(
    setup, muloco.muon(setup, lr=0.03, adam_lr=0.06)
  )
