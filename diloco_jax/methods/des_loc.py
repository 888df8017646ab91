"""DES-LOC: each of Adam's moments is averaged on its own period (arXiv 2505.22549).

  diloco-jax train --config=quickstart --config.method=des_loc --config.launch.runtime=one_program

  Every H steps:   θ_m ← mean θ
  Every 3H steps:  u_m ← mean u,  the first moment
  Every 6H steps:  v_m ← mean v,  the second moment

It needs collectives over the islands, so it runs in the transformation and as one
program.

Departures from the paper: the gradient is clipped by its global norm, and Adam has
its bias correction and weight decay.
"""

import jax
import optax

from diloco_jax.methods import common

PERIODS = {'mu': 3, 'nu': 6}  # As multiples of H.


def scale_by_shared_adam(
  period: int, b1: float, b2: float
) -> optax.GradientTransformation:
  adam = optax.scale_by_adam(b1, b2)

  def update(
    grads: optax.Updates,
    state: optax.ScaleByAdamState,
    params: optax.Params = None,
  ) -> tuple[optax.Updates, optax.ScaleByAdamState]:
    updates, state = adam.update(grads, state, params)
    for name, factor in PERIODS.items():
      own, is_due = getattr(state, name), state.count % (factor * period) == 0
      moment = optax.tree.where(is_due, jax.lax.pmean(own, 'island'), own)
      state = state._replace(**{name: moment})
    return updates, state

  return optax.GradientTransformation(adam.init, update)


def make(
  setup: common.Setup,
  lr: common.AdamRate = 0.01,
  b1: float = 0.9,
  b2: float = 0.99,
) -> common.Method:
  moments = sum(setup.steps // (x * setup.period) for x in PERIODS.values())
  return common.Method(
    inner=common.clipped(
      scale_by_shared_adam(setup.period, b1, b2),
      optax.add_decayed_weights(common.WEIGHT_DECAY),
      optax.scale_by_learning_rate(setup.schedule(lr)),
    ),
    outer=optax.sgd(1.0),
    period=setup.period,
    messages=setup.merges + moments,
    runtimes=common.SINGLE_PROGRAM,
  )
