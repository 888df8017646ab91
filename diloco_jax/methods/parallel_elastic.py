"""Elastic data parallelism: each step averages the gradients of the live islands.

  diloco-jax train --config=quickstart --config.method=parallel_elastic

  Each island:  Δ_m = c g_m
  All of them:  Θ ← AdamW(Θ, mean Δ_m / c)

This is the arithmetic of torchft, as lock step with a period of 1. The factor c is
large, so that subtracting the parameters does not round a small gradient away.
`parallel_elastic_muon` has the optimizer of `parallel_muon` in place of AdamW.

Departures from torchft: the traffic crosses the syncer instead of a ring, the syncer
holds the optimizer's state, and the mean is weighted by tokens.
"""

from collections.abc import Sequence

import jax
import jax.numpy as jnp
import optax

from diloco_jax import algorithm
from diloco_jax.methods import common
from diloco_jax.methods import muloco
from diloco_jax.methods.common import Tensors
from diloco_jax.pytrees import PyTree

FACTOR = 2.0**10


@common.accepts_zero_weights
def mean_gradient(deltas: Sequence[Tensors], weights: jax.Array) -> Tensors:
  """The weights are the squares of the tokens."""
  mean = algorithm.weighted_mean(deltas, jnp.sqrt(weights))
  return {name: x / FACTOR for name, x in mean.items()}


def has_single_steps(
  step: jax.Array, *, contributions: algorithm.Contributions, **extra: jax.Array
) -> jax.Array:
  """An island that has missed a merge has taken its next step from far away."""
  return contributions.steps.max() == 1


def on_schedule(
  setup: common.Setup, tx: optax.GradientTransformation
) -> optax.GradientTransformationExtraArgs:
  """Lets schedules follow the budget, which more islands spend in fewer steps."""
  tx = optax.with_extra_args_support(tx)

  def is_schedule(node: PyTree) -> bool:
    return isinstance(node, optax.ScaleByScheduleState)

  def update(
    updates: PyTree, state: PyTree, params: PyTree = None, **extra: PyTree
  ) -> PyTree:
    if 'progress' in extra:
      count = jnp.round(extra['progress'] * setup.length).astype(jnp.int32)
      state = jax.tree.map(
        lambda x: x._replace(count=count) if is_schedule(x) else x,
        state,
        is_leaf=is_schedule,
      )
    return tx.update(updates, state, params, **extra)

  return optax.GradientTransformationExtraArgs(tx.init, update)


def with_optimizer(
  setup: common.Setup, tx: optax.GradientTransformation
) -> common.Method:
  """Returns elastic data parallelism with any optimizer."""
  return common.Method(
    inner=optax.sgd(FACTOR),
    outer=optax.conditionally_mask(
      on_schedule(setup, tx), has_single_steps, forward_extra_args=True
    ),
    period=1,
    messages=setup.steps,
    merge=mean_gradient,
  )


def make(
  setup: common.Setup,
  lr: common.AdamRate = 0.02,
  b1: float = 0.8,
  b2: float = 0.99,
) -> common.Method:
  return with_optimizer(setup, common.clipped(common.adamw(setup, lr, b1, b2)))


def with_muon(
  setup: common.Setup,
  lr: common.MuonRate = 0.03,
  adam_lr: common.RateBesideMuon = 0.06,
  momentum: float = 0.9,
) -> common.Method:
  method = with_optimizer(setup, muloco.muon(setup, lr, adam_lr, momentum))
  return method._replace(tuned=common.INNER_RATES)
