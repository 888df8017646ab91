"""Decoupled DiLoCo: fragments merge in turn, and nobody waits (arXiv 2604.21428).

  diloco-jax train --config=quickstart --config.method=decoupled_diloco

  Each fragment:  Δ = (Σ w_m |Δ_m|) φ(Σ w_m φ(Δ_m)),  with φ(x) = x / |x|
                  b ← μb + Δ;  Θ ← Θ - γ (Δ + μb);  θ_m ← Θ

The weights are tokens² / steps, normalized, and embeddings use their mean. A round
closes at most one step after its first contribution. This is the published method,
whereas the preset of the same name has our own defaults and guards.

Departures from the paper: it gives no γ or μ, and the defaults suit a short run.
Large tensors are split, unless you set `sync.split=false`.
"""

import optax

from diloco_jax.methods import common


def make(
  setup: common.Setup,
  lr: float = 0.01,
  outer_lr: float = 0.7,
  outer_momentum: float = 0.5,
) -> common.Method:
  return common.Method(
    inner=common.clipped(common.adamw(setup, lr)),
    outer=optax.sgd(outer_lr, outer_momentum, nesterov=True),
    period=setup.period,
    messages=setup.merges,
    merge='rda',
    adopt='overwrite',
    overlap=min(2, setup.period - 1),
    preset='decoupled_diloco',
    settings={
      'sync.pace': 'quorum',
      'sync.grace_steps_min': 0.0,
      'sync.grace_steps_max': 1.0,
    },
  )
