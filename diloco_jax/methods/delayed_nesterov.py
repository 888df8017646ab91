"""Delayed Nesterov with dynamic local updates, DyLU (arXiv 2401.09135).

  diloco-jax train --config=quickstart --config.method=delayed_nesterov

  On each arrival:     Θ ← Θ - γ Δ_m / N
  On every Nth, also:  b ← μb + the mean of those N;  Θ ← Θ - γμb
  Each island merges after H_m = ⌊H × its speed / the highest speed⌋ steps.

N is the number of islands, and the paper's c is 0.

Departures from the paper: speeds are measured, so the first period has H steps. There
is no grace period, and each island keeps its data shard. The authors' toy notebook differs
from these equations, because it does not move between the Nth arrivals. The authors' outer
momentum is 0.9, and the default here suits a short run.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from diloco_jax.methods import common
from diloco_jax.methods.common import Tensors


class State(NamedTuple):
  """The momentum, and the arrivals that it has not seen yet."""

  momentum: Tensors
  total: Tensors
  arrivals: jax.Array


def make(
  setup: common.Setup,
  lr: common.AdamRate = 0.01,
  outer_lr: float = 0.7,
  outer_momentum: float = 0.3,
) -> common.Method:
  def init(params: Tensors) -> State:
    zeros = optax.tree.zeros_like(params)
    return State(zeros, zeros, jnp.int32(0))

  def arrive(
    delta: Tensors, state: State, params: Tensors, staleness: jax.Array
  ) -> tuple[Tensors, State]:
    share = optax.tree.scale(1 / setup.islands, delta)
    state = State(
      state.momentum, optax.tree.add(state.total, share), state.arrivals + 1
    )
    is_due = state.arrivals >= setup.islands
    momentum = optax.tree.add_scale(state.total, outer_momentum, state.momentum)
    step = optax.tree.add_scale(share, outer_momentum * is_due, momentum)
    renewed = init(params)._replace(momentum=momentum)
    return optax.tree.scale(-outer_lr, step), optax.tree.where(
      is_due, renewed, state
    )

  return common.Method(
    inner=common.clipped(common.adamw(setup, lr)),
    outer=common.on_each_arrival(init, arrive),
    period=setup.period,
    messages=setup.merges,
    preset='async_diloco',
    settings={'sync.dylu_min': 1},
  )
