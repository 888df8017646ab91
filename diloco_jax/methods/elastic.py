"""Elastic averaging: islands and the global model attract (arXiv 1412.6651).

  diloco-jax train --config=quickstart --config.method=elastic

  Each island:       θ_m ← θ_m + α (Θ - θ_m)
  The global model:  Θ ← Θ - α Σ (Θ - θ_m)

This is an outer step of SGD with the learning rate Mα, after which no island takes
the global value. It runs on all runtimes. It is stable only if (M + 1) α < 2, so the
default, which is tuned for eight islands, needs at least four.

Departures from the paper: the inner optimizer is AdamW with clipping instead of SGD.
The exchange is synchronous and happens every H steps, between two inner steps.
"""

from absl import logging
import optax

from diloco_jax import algorithm
from diloco_jax.methods import common
from diloco_jax.methods.common import Tensors


def make(
  setup: common.Setup,
  lr: common.AdamRate = 0.007071,
  outer_lr: float = 1.521,
  b1: float = 0.6,
) -> common.Method:
  alpha = outer_lr / setup.islands
  if isinstance(alpha, float) and outer_lr + alpha >= 2:  # It may be traced.
    logging.log_first_n(
      logging.WARNING,
      f'elastic averaging diverges with outer_lr={outer_lr} on {setup.islands}'
      ' islands; set method_args.outer_lr=0.9',
      1,
    )

  def receive(
    local: Tensors, merge: algorithm.island_rules.Merged, state: tuple[()]
  ) -> tuple[Tensors, tuple[()]]:
    return optax.tree.add_scale(local, alpha, merge.delta), state

  return common.Method(
    inner=common.clipped(common.adamw(setup, lr, b1)),
    outer=optax.sgd(outer_lr),
    period=setup.period,
    messages=setup.merges,
    island_rule=algorithm.IslandRule(receive=receive),
    adopt='rebase',
  )
