"""CGAD: an outer Adam whose input and output fade with staleness (arXiv 2605.09126).

  diloco-jax train --config=quickstart --config.method=cgad

  σ = exp(-ατ) (1 + cos(πτ / τ_cut)) / 2
  On each arrival:  Θ ← Θ - γσ Adam(σ Δ_m)

An update with τ ≥ τ_cut changes neither the model nor Adam's moments. Equal islands
have τ = M - 1, so many islands need a lower `decay` and a higher `cutoff`.

Departures from the paper: the default γ suits a small model, instead of being 0.001,
and τ counts arrivals instead of rounds.
"""

import jax
import jax.numpy as jnp
import optax

from diloco_jax.methods import common
from diloco_jax.methods.common import Tensors


def make(
  setup: common.Setup,
  lr: common.AdamRate = 0.01,
  outer_lr: float = 0.02,
  decay: float = 0.2,
  cutoff: float = 32.0,
) -> common.Method:
  adam = optax.adam(outer_lr, b1=0.9, b2=0.95)

  def arrive(
    delta: Tensors, state: optax.OptState, params: Tensors, staleness: jax.Array
  ) -> tuple[Tensors, optax.OptState]:
    is_used = staleness < cutoff
    fade = (1 + jnp.cos(jnp.pi * staleness / cutoff)) / 2
    gate = is_used * fade * jnp.exp(-decay * staleness)
    step, new = adam.update(optax.tree.scale(gate, delta), state)
    return optax.tree.scale(gate, step), optax.tree.where(is_used, new, state)

  return common.Method(
    inner=common.clipped(common.adamw(setup, lr)),
    outer=common.on_each_arrival(adam.init, arrive),
    period=setup.period,
    messages=setup.merges,
    preset='async_diloco',
  )
