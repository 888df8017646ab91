"""SCAFFOLD: control variates cancel the drift of each island (arXiv 1910.06378).

  diloco-jax train --config=quickstart --config.method=scaffold --config.launch.runtime=one_program

  Each step:      follow g + c - c_m
  Every H steps:  c_m ← the mean of this period's g;  c ← mean c_m;  Θ ← Θ - γ mean Δ

With SGD at a constant learning rate, this c_m is the paper's second option. It needs
collectives over the islands, so it runs in the transformation and as one program.

Departures from the paper: g is clipped, the corrected gradient goes to AdamW instead
of SGD, and all islands take part in every round.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax
from optax import tree

from diloco_jax.methods import common


class State(NamedTuple):
  """An island's control variates, and its step within the period."""

  step: jax.Array
  own: optax.Updates  # The part of the next c_m that is known so far.
  correction: optax.Updates  # c - c_m


def correct_drift(period: int) -> optax.GradientTransformation:
  def init(params: optax.Params) -> State:
    return State(jnp.int32(0), tree.zeros_like(params), tree.zeros_like(params))

  def update(
    grads: optax.Updates, state: State, params: optax.Params = None
  ) -> tuple[optax.Updates, State]:
    own = tree.add_scale(state.own, 1 / period, grads)
    state = state._replace(step=state.step + 1, own=own)
    correction = tree.sub(jax.lax.pmean(own, 'island'), own)
    renewed = init(grads)._replace(correction=correction)
    corrected = tree.add(grads, state.correction)
    return corrected, tree.where(state.step == period, renewed, state)

  return optax.GradientTransformation(init, update)


def make(
  setup: common.Setup,
  lr: common.AdamRate = 0.01,
  outer_lr: float = 1.3,
  b1: float = 0.8,
) -> common.Method:
  return common.Method(
    inner=common.clipped(
      correct_drift(setup.period), common.adamw(setup, lr, b1)
    ),
    outer=optax.sgd(outer_lr),
    period=setup.period,
    messages=setup.merges + setup.steps // setup.period,
    runtimes=common.SINGLE_PROGRAM,
  )
