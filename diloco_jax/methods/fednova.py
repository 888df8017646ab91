"""FedNova: islands are averaged by their progress per step (arXiv 2007.07481).

  diloco-jax train --config=quickstart --config.method=fednova

  In each round:  Θ ← Θ - γ (Σ p_m n_m) Σ p_m Δ_m / n_m

n_m is an island's number of steps. This normalization is the one for plain SGD, which
is therefore the inner optimizer.

Departures from the paper: p_m is the share of the batch instead of the data. Islands
train on during a round and keep those steps, and a round omits any that is late.
"""

import jax.numpy as jnp
import optax

from diloco_jax import algorithm
from diloco_jax.methods import common
from diloco_jax.methods.common import Tensors


def normalized(
  state: tuple[()], contributions: algorithm.Contributions
) -> tuple[Tensors, tuple[()]]:
  steps = jnp.maximum(contributions.steps, 1)
  batches = contributions.tokens / steps
  shares = batches / batches.sum()
  factors = (shares * steps).sum() * shares / steps
  return common.combined(factors, contributions.deltas), state


def make(
  setup: common.Setup, lr: float = 0.5, outer_lr: float = 1.0
) -> common.Method:
  return common.Method(
    inner=common.clipped(optax.sgd(setup.schedule(lr))),
    outer=optax.chain(
      common.merge_with_state(lambda params: (), normalized),
      optax.sgd(outer_lr),
    ),
    period=setup.period,
    messages=setup.merges,
    preset='decoupled_diloco',
    settings={'sync.fragments': 1},
  )
