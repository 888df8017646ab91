"""FedStale: an absent island's last update stands in for it (arXiv 2405.04171).

  diloco-jax train --config=quickstart --config.method=fedstale

  In each round:  g = β mean h + Σ_S (Δ_m - β h_m) / (M q_m);  Θ ← Θ - γg
  Then, for S:    h_m ← Δ_m

S holds the contributors, and q_m is an island's chance to be one. The syncer keeps a
copy of the model for each island index, and recalls even an island that never returns.

Departures from the paper: q_m is the share of the rounds since the island's first, and
M grows as islands join. The inner optimizer is AdamW. Islands train on during a round
and keep those steps.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from diloco_jax import algorithm
from diloco_jax.methods import common
from diloco_jax.methods.common import Tensors


class Memory(NamedTuple):
  """Each island's last update, its rounds since its first, and those that had it."""

  updates: Tensors
  rounds: jax.Array
  attended: jax.Array


def make(
  setup: common.Setup,
  lr: common.AdamRate = 0.01,
  outer_lr: float = 1.0,
  beta: float = 0.5,
) -> common.Method:
  def init(params: Tensors) -> Memory:
    counts = jnp.zeros(setup.rows, jnp.int32)
    rows = jax.tree.map(lambda x: jnp.zeros((setup.rows, *x.shape)), params)
    return Memory(rows, counts, counts)

  def merge(
    memory: Memory, contributions: algorithm.Contributions
  ) -> tuple[Tensors, Memory]:
    is_here = contributions.weights > 0
    attended = memory.attended + is_here
    rounds = memory.rounds + (attended > 0)
    islands = jnp.maximum(setup.islands, jnp.count_nonzero(attended))
    fresh = is_here * rounds / jnp.maximum(attended, 1) / islands
    step = optax.tree.add(
      common.combined(fresh, contributions.deltas),
      common.combined(beta * (1 / islands - fresh), memory.updates),
    )
    updates = jax.vmap(optax.tree.where)(
      is_here, contributions.deltas, memory.updates
    )
    return step, Memory(updates, rounds, attended)

  return common.Method(
    inner=common.clipped(common.adamw(setup, lr)),
    outer=optax.chain(
      common.merge_with_state(init, merge), optax.sgd(outer_lr)
    ),
    period=setup.period,
    messages=setup.merges,
    preset='decoupled_diloco',
    # After a crash, an older memory is better than none.
    settings={'sync.fragments': 1, 'sync.limits.momentum_merges_max': 1000},
  )
