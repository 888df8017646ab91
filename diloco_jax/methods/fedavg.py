"""FedAvg: islands run SGD, and their models are averaged (arXiv 1602.05629).

  diloco-jax train --config=quickstart --config.method=fedavg

  Each step:      θ_m ← θ_m - ηg
  Every H steps:  Θ ← Θ - γ Σ p_m Δ_m,  with p_m = n_m / Σ n;  θ_m ← Θ

n_m is the number of examples, or tokens, on which island m has trained in the round.
With the default γ = 1, Θ becomes the paper's weighted mean of the θ_m. Other values are
the server learning rate of arXiv 2003.00295. It runs on all runtimes.

Departures from the paper: all islands take part in every round, and g is clipped. η
warms up and decays as in the other methods. A round has H steps instead of whole
epochs, so p_m is an island's share of the data only if its batch size is in proportion.
"""

import jax.numpy as jnp
import optax

from diloco_jax import algorithm
from diloco_jax.methods import common
from diloco_jax.methods.common import Tensors


def _mean_by_examples(
  state: tuple[()], contributions: algorithm.Contributions
) -> tuple[Tensors, tuple[()]]:
  """Replaces the built-in mean, whose weights are tokens² / steps."""
  shares = contributions.tokens / jnp.maximum(contributions.tokens.sum(), 1)
  return common.combined(shares, contributions.deltas), state


def with_optimizer(
  setup: common.Setup, lr: float, outer: optax.GradientTransformation
) -> common.Method:
  """Returns FedOpt, in which any optimizer steps along FedAvg's mean."""
  return common.Method(
    inner=common.clipped(optax.sgd(setup.schedule(lr))),
    outer=optax.chain(
      common.merge_with_state(lambda params: (), _mean_by_examples), outer
    ),
    period=setup.period,
    messages=setup.merges,
  )


def make(
  setup: common.Setup, lr: float = 0.5, outer_lr: float = 1.0
) -> common.Method:
  return with_optimizer(setup, lr, optax.sgd(outer_lr))
