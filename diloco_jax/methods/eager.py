"""Eager updates: a merge may take a whole period to arrive (arXiv 2502.12996).

  diloco-jax train --config=quickstart --config.method=eager --config.launch.runtime=one_program

Each island has its own outer optimizer. It replaces its stale share of the delayed
mean by its fresh Δ_m, which is its own start of the period minus its end:

  G_m(t) = mean Δ(t-1) + (Δ_m(t) - Δ_m(t-1)) / M;  θ_m(t) = θ_m(t-1) + OuterOpt(G_m(t))

Nesterov's method is linear. An island therefore adds the change of the global model,
which covers the first term, to an outer step of its own on the second term. It runs
in the transformation and as one program, which allow an overlap of a whole period.

Departures from the paper: the first period ends without a merge, so the island
makes that outer step one period late. The evaluated model is the global one.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax
from optax import tree

from diloco_jax import algorithm
from diloco_jax.methods import common
from diloco_jax.methods.common import Tensors


class State(NamedTuple):
  """What an island keeps of one fragment."""

  start: Tensors  # The island's parameters at the start of this period.
  fresh: Tensors  # Δ_m of the period that has just ended.
  outer: optax.OptState
  is_first: jax.Array


def rule(
  outer: optax.GradientTransformation, islands: int
) -> algorithm.IslandRule:
  def init(params: Tensors) -> State:
    return State(
      params, tree.zeros_like(params), outer.init(params), jnp.bool(True)
    )

  def send(delta: Tensors, state: State) -> Tensors:
    return dict(tree.where(state.is_first, delta, state.fresh))

  def own_step(state: State, difference: Tensors) -> State:
    step, kept = outer.update(tree.scale(1 / islands, difference), state.outer)
    return state._replace(start=tree.add(state.start, step), outer=kept)

  def receive(
    local: Tensors, merge: algorithm.island_rules.Merged, state: State
  ) -> tuple[Tensors, State]:
    first = tree.sub(merge.anchor, merge.delta), own_step(state, merge.delta)
    began, state = tree.where(state.is_first, first, (state.start, state))
    fresh = tree.sub(began, local)
    state = own_step(state, tree.sub(fresh, merge.sent))
    start = tree.add(state.start, tree.sub(merge.new, merge.anchor))
    return start, State(start, fresh, state.outer, jnp.bool(False))

  return algorithm.IslandRule(init, send, receive)


def make(
  setup: common.Setup,
  lr: common.AdamRate = 0.01,
  outer_lr: float = 0.65,
  outer_momentum: float = 0.4,
) -> common.Method:
  outer = optax.sgd(outer_lr, outer_momentum, nesterov=True)
  return common.Method(
    inner=common.clipped(common.adamw(setup, lr)),
    outer=outer,
    period=setup.period,
    messages=setup.merges,
    runtimes=common.SINGLE_PROGRAM,
    island_rule=rule(outer, setup.islands),
    adopt='rebase',
    overlap=setup.period,
  )
