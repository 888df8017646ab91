"""FedAsync: each arriving model is mixed into the global one (arXiv 1903.03934).

  diloco-jax train --config=quickstart --config.method=fedasync

  On each arrival:  Θ ← (1 - αs) Θ + αs θ_m,  with s = (1 + τ)^-a

An island sends its parameters θ_m, and no difference, so do not quantize the upload.

Departures from the paper: the inner optimizer is AdamW, without the proximal term,
and α is constant.
"""

import jax
import optax

from diloco_jax import algorithm
from diloco_jax.methods import common
from diloco_jax.methods import scales
from diloco_jax.methods.common import Tensors

# Its state is the anchor, from which the pseudo-gradient was measured.
SEND_PARAMETERS = algorithm.IslandRule(
  init=lambda anchor: anchor,
  send=lambda delta, anchor: optax.tree.sub(anchor, delta),
  receive=lambda local, merge, anchor: (merge.new, merge.new),
)


def make(
  setup: common.Setup,
  lr: common.AdamRate = 0.01,
  mixing: float = 0.8,
  power: float = 0.5,
) -> common.Method:
  def arrive(
    local: Tensors, state: tuple[()], params: Tensors, staleness: jax.Array
  ) -> tuple[Tensors, tuple[()]]:
    share = mixing * (1.0 + staleness) ** -power
    return optax.tree.scale(share, optax.tree.sub(local, params)), state

  return common.Method(
    inner=common.clipped(common.adamw(setup, lr)),
    outer=common.on_each_arrival(lambda params: (), arrive),
    period=setup.period,
    messages=setup.merges,
    island_rule=SEND_PARAMETERS,
    adopt='overwrite',
    preset='async_diloco',
    tuned={'lr': scales.Log(), 'mixing': scales.Log(high=1.0)},
  )
