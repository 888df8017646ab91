"""FedBuff: the model moves once K updates are in a buffer (arXiv 2106.06639).

  diloco-jax train --config=quickstart --config.method=fedbuff

  On each arrival:   b ← b + Δ_m / √(1 + τ')
  After K of them:   Θ ← Θ - γ b / K;  b ← 0

τ' counts the moves of the model since the island's anchor, whereas τ counts arrivals.
K is `buffer`, or by default the number of islands. A partly filled buffer is applied
at the end of the run, so that no update is lost.

Departures from the paper: the inner optimizer is AdamW, and an island continues at
once, instead of another client being drawn. FLSim's default is the sum instead of the
mean, which is a γ that is K times larger. At the end of a run, the buffer is applied
even if it is not full.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from diloco_jax.methods import common
from diloco_jax.methods.common import Tensors


class Buffer(NamedTuple):
  """The sum of the arrivals since the last move, and their number."""

  total: Tensors
  filled: jax.Array


def _is_over(progress: jax.Array, length: int) -> jax.Array:
  """Returns whether the run has taken its last step, as counted from step 0."""
  return progress > 1 - 1.001 / length


def make(
  setup: common.Setup,
  lr: common.AdamRate = 0.01,
  outer_lr: float = 1.0,
  buffer: int = 0,
) -> common.Method:
  size = buffer or setup.islands

  def init(params: Tensors) -> Buffer:
    return Buffer(optax.tree.zeros_like(params), jnp.int32(0))

  def arrive(
    delta: Tensors, state: Buffer, params: Tensors, staleness: jax.Array
  ) -> tuple[Tensors, Buffer]:
    moves = jnp.maximum(0, -((state.filled - staleness) // size))
    total = optax.tree.add_scale(state.total, (1.0 + moves) ** -0.5, delta)
    state = Buffer(total, state.filled + 1)
    is_full = state.filled >= size
    step = optax.tree.scale(-outer_lr / size * is_full, total)
    return step, optax.tree.where(is_full, init(params), state)

  arrivals = common.on_each_arrival(init, arrive)

  def update(
    delta: optax.Updates,
    state: Buffer,
    params: Tensors | None = None,
    **extra: jax.Array,
  ) -> tuple[optax.Updates, Buffer]:
    step, state = arrivals.update(delta, state, params, **extra)
    is_over = _is_over(extra['progress'], setup.length)
    step = optax.tree.add_scale(step, -outer_lr / size * is_over, state.total)
    return step, optax.tree.where(is_over, init(state.total), state)

  return common.Method(
    inner=common.clipped(common.adamw(setup, lr)),
    outer=arrivals._replace(update=update),
    period=setup.period,
    messages=setup.merges,
    preset='async_diloco',
    # After a crash, an older buffer could hold updates that are in the model.
    settings={'sync.limits.momentum_merges_max': 0},
  )
