"""MuLoCo: DiLoCo with Muon as its inner optimizer (arXiv 2505.23725).

  diloco-jax train --config=quickstart --config.method=muloco

  Each hidden matrix:  u ← βu + g;  θ ← θ - η (c NewtonSchulz(g + βu) + λθ)
  Every H steps:       b ← μb + mean Δ;  Θ ← Θ - γ (mean Δ + μb)

Here c = √max(1, outputs / inputs), and AdamW trains the other tensors. With one
island, the outer step is SNOO (arXiv 2510.15830). It runs on all runtimes.

Departures from the paper and its code:
- Like Optax's, this Muon has Nesterov momentum and a bias correction.
- Its five Newton-Schulz iterations share one polynomial. The authors' each have their own.
- The authors' c is √(outputs / inputs), which may be below one.
- The messages are not quantized.
"""

import optax

from diloco_jax.methods import common
from diloco_jax.methods import scales


def muon(
  setup: common.Setup, lr: float, adam_lr: float, momentum: float = 0.9
) -> optax.GradientTransformation:
  hidden = common.muon(setup, lr, momentum)
  other = common.adamw(setup, adam_lr)
  return common.clipped(common.on_hidden_matrices(hidden, other))


def make(
  setup: common.Setup,
  lr: common.MuonRate = 0.02,
  adam_lr: common.RateBesideMuon = 0.03,
  outer_lr: float = 1.0,
  outer_momentum: float = 0.7143,
) -> common.Method:
  return common.Method(
    inner=muon(setup, lr, adam_lr),
    outer=optax.sgd(outer_lr, outer_momentum, nesterov=True),
    period=setup.period,
    messages=setup.merges,
    tuned=common.INNER_RATES | {'outer_lr': scales.Log()},
  )
