"""SparseLoCo: sparse 2-bit messages with error feedback (arXiv 2508.15706).

  diloco-jax train --config=quickstart --config.method=sparseloco

  Each island:     e ← βe + Δ;  s = Q(TopK(e));  e ← e - s
  The outer step:  Θ ← Θ - γ mean s

TopK keeps 1/32 of each block of at most 64 by 64, and Q replaces each value by the
mean of one of its tensor's four bins. The mean of a coordinate is over the islands that
have sent it, as in the authors' code, or over all without `as_published`.

Departures from the paper: the positions are sent in the Elias-Fano code.
"""

from collections.abc import Sequence

import jax
import jax.numpy as jnp
import optax

from diloco_jax import algorithm
from diloco_jax.methods import common
from diloco_jax.methods.common import Tensors


def error_feedback(decay: float) -> algorithm.IslandRule:
  """This spells out `algorithm.island_rules.error_feedback`."""

  def send(delta: Tensors, error: Tensors) -> Tensors:
    return dict(optax.tree.add_scale(delta, decay, error))

  def receive(
    local: Tensors, merge: algorithm.island_rules.Merged, error: Tensors
  ) -> tuple[Tensors, Tensors]:
    unsent = optax.tree.sub(send(merge.delta, error), merge.sent)
    return merge.new, optax.tree.where(merge.included, unsent, error)

  return algorithm.IslandRule(optax.tree.zeros_like, send, receive)


@common.accepts_zero_weights
def merge(messages: Sequence[Tensors], weights: jax.Array) -> Tensors:
  return {
    k: common.mean_of_senders(jnp.stack([x[k] for x in messages]), weights)
    for k in messages[0]
  }


def make(
  setup: common.Setup,
  lr: common.AdamRate = 0.005,
  outer_lr: float = 1.3,
  error_decay: float = 0.55,
  as_published: bool = True,
) -> common.Method:
  return common.Method(
    inner=common.clipped(common.adamw(setup, lr)),
    outer=optax.sgd(outer_lr),
    period=setup.period,
    messages=setup.merges,
    merge=merge if as_published else 'mean',
    upload=algorithm.topk_codec(128, bits=2),
    island_rule=error_feedback(error_decay),
  )
