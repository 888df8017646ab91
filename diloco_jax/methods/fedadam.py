"""FedAdam: FedAvg with an adaptive outer optimizer (arXiv 2003.00295).

  diloco-jax train --config=quickstart --config.method=fedadam

  Every H steps:  Δ = Σ p_m Δ_m;  u ← β₁u + (1 - β₁) Δ;  v ← β₂v + (1 - β₂) Δ²
                  Θ ← Θ - γ u / (√v + τ)

u starts at 0 and v at τ², and there is no bias correction, as in the paper's algorithm 2.
The authors' code uses Keras' Adam instead, which starts v at 0 and corrects the bias.
Here τ is the degree of adaptivity, and not a staleness. It runs on all runtimes.

Departures from the paper: the islands and their weights p_m are those of `fedavg`, with
its departures. Algorithm 2 has equal weights, but the authors' code also counts examples.
β₂ is 0.99, whereas the documentation of the authors' code gives 0.999.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from diloco_jax.methods import common
from diloco_jax.methods import fedavg


class _Moments(NamedTuple):
  first: optax.Updates
  second: optax.Updates


def make(
  setup: common.Setup,
  lr: float = 0.5,
  outer_lr: common.OuterAdamRate = 0.01,
  b1: float = 0.9,
  b2: float = 0.99,
  tau: float = 0.001,
) -> common.Method:
  def init(params: optax.Params) -> _Moments:
    return _Moments(
      optax.tree.zeros_like(params), optax.tree.full_like(params, tau**2)
    )

  def update(
    delta: optax.Updates, state: _Moments, params: optax.Params = None
  ) -> tuple[optax.Updates, _Moments]:
    state = _Moments(
      optax.tree.update_moment(delta, state.first, b1, 1),
      optax.tree.update_moment(delta, state.second, b2, 2),
    )
    step = jax.tree.map(
      lambda u, v: -outer_lr * u / (jnp.sqrt(v) + tau), *state
    )
    return step, state

  outer = optax.GradientTransformation(init, update)
  return fedavg.with_optimizer(setup, lr, outer)
