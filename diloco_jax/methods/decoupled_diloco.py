"""Decoupled DiLoCo: fragments merge in turn, and nobody waits (arXiv 2604.21428).

  diloco-jax train --config=quickstart --config.method=decoupled_diloco

  Each fragment:  Δ = (Σ w_m |Δ_m|) φ(Σ w_m φ(Δ_m)),  with φ(x) = x / |x|
                  b ← μb + Δ;  Θ ← Θ - γ (Δ + μb);  θ_m ← Θ

The weights are tokens² / steps, normalized, and embeddings use their mean. A round
opens once K = 1 island has taken its steps, and closes at most one such step after its
first contribution. Slower islands miss it, and the merge overwrites their work.

Departures from the paper:
- Δ_m is measured from the value that island m last received. The paper measures it from
  the syncer's previous value, which differs if the island has missed a broadcast.
- The syncer asks for a fragment when a round opens, and an island answers when its
  current step ends. At most τ = 2 rounds are in flight.
- Islands never block, even if the quorum is the whole pool. A round then waits for the
  slowest island while the others keep training, which is not DiLoCo in lock step.
- A slower island may owe two rounds' steps, so that it opens no rounds of its own. If
  the fastest island is lost, the next round therefore waits for up to 3 H/P steps.
- The norms are those of each tensor, which the paper leaves open. Large tensors are
  split into slices with their own norms, unless you set `sync.split=false`.
- A model with few tensors has fewer than H fragments, and a round every H/P steps.
- The run ends when the islands together have taken `islands * steps` steps, and not at
  a global step. A last round for each fragment then waits for all islands.
- The global step, which each island's learning rate schedule follows, is the mean of
  the islands' steps, as each island estimates it and rounded up. The paper counts rounds.
- The paper gives no values for the outer optimizer, and the defaults suit a short run.
"""

import optax

from diloco_jax.methods import common


def make(
  setup: common.Setup,
  lr: common.AdamRate = 0.01,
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
