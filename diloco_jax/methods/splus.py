"""DiLoCo with SPlus, a whitening optimizer, inside (arXiv 2610.19064).

  diloco-jax train --config=quickstart --config.method=splus

  u ← β₁u + (1 - β₁) g;  L ← β₂L + (1 - β₂) ggᵀ;  R ← β₂R + (1 - β₂) gᵀg
  θ ← θ - η 2 / (rows + columns) (A sign(Aᵀ u B) Bᵀ + λθ)

A and B start as identities. They become the eigenvectors of L and R after the first
step and every 100th. The outer step is DiLoCo's. It runs on all runtimes.

Departures from SPlus itself: as with Muon, AdamW trains all but the hidden matrices.
The evaluated model is the global one, and not a moving average.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from diloco_jax.methods import common
from diloco_jax.methods import scales

B1, B2 = 0.9, 0.999
REFRESH_EVERY = 100


class State(NamedTuple):
  """The state of one matrix."""

  momentum: jax.Array
  sides: tuple[jax.Array, ...]  # L and R
  bases: tuple[jax.Array, ...]  # A and B


def initial(x: jax.Array) -> State:
  identities = tuple(map(jnp.eye, x.shape))
  return State(jnp.zeros_like(x), optax.tree.zeros_like(identities), identities)


def accumulated(g: jax.Array, state: State) -> State:
  sides = optax.tree.update_moment((g @ g.T, g.T @ g), state.sides, B2, 1)
  return State(B1 * state.momentum + (1 - B1) * g, sides, state.bases)


def direction(x: jax.Array, state: State) -> jax.Array:
  a, b = state.bases
  whitened = a @ jnp.sign(a.T @ state.momentum @ b) @ b.T
  return 2 / sum(x.shape) * (whitened + common.WEIGHT_DECAY * x)


def refreshed(x: jax.Array, state: State) -> State:
  return state._replace(bases=tuple(jnp.linalg.eigh(y)[1] for y in state.sides))


def update(
  grads: optax.Updates,
  state: optax.OptState,
  params: optax.Params,
  index: jax.Array,
  **unused: jax.Array,
) -> tuple[optax.Updates, optax.OptState]:
  state = jax.tree.map(accumulated, grads, state)
  # All islands share `index`, the global step. With a counter in each island's
  # state, `jax.vmap` would compute the eigenvectors in every step.
  is_due = (index == 0) | ((index + 1) % REFRESH_EVERY == 0)
  return jax.tree.map(direction, params, state), jax.lax.cond(
    is_due, lambda: jax.tree.map(refreshed, params, state), lambda: state
  )


def make(
  setup: common.Setup,
  lr: common.SPlusRate = 0.075,
  adam_lr: common.RateBesideMuon = 0.03,
  outer_lr: float = 1.0,
  outer_momentum: float = 0.6,
) -> common.Method:
  hidden = optax.chain(
    optax.GradientTransformationExtraArgs(
      lambda x: jax.tree.map(initial, x), update
    ),
    optax.scale_by_learning_rate(setup.schedule(lr)),
  )
  other = common.adamw(setup, adam_lr)
  return common.Method(
    inner=common.clipped(common.on_hidden_matrices(hidden, other)),
    outer=optax.sgd(outer_lr, outer_momentum, nesterov=True),
    period=setup.period,
    messages=setup.merges,
    tuned=common.INNER_RATES | {'outer_lr': scales.Log()},
  )
