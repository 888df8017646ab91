"""Decoupled MuLoCo: asynchronous islands with Muon, rebasing and 4-bit messages.

  diloco-jax train --config=quickstart --config.method=decoupled_muloco

  Each island:    Muon on the hidden matrices, and AdamW on the other tensors
  Each fragment:  b ← μb + mean Δ;  Θ ← Θ - γ (mean Δ + μb)
  Each adoption:  θ_m ← Θ + the steps that the island has taken since it sent Δ_m

It combines Decoupled DiLoCo (arXiv 2604.21428) with MuLoCo (arXiv 2505.23725). Its
learning rates, weight decay and outer momentum follow the islands, the period and the
model's width. Those rules were tuned for pretraining small transformers, and are those
of the `pretrain_*` configs; see docs/pretraining.md.

Departures from both papers: the rebasing, the guards and the adaptive timing of the
default preset are this package's own.
"""

import optax

from diloco_jax.methods import common
from diloco_jax.methods import scaled_muon
from diloco_jax.methods import scales


def make(
  setup: common.Setup,
  width: int | None = None,
  lr_scale: common.RateFactor = 1.0,
  warmup_steps: int = 50,
  outer_lr: float | None = None,
  outer_momentum: float | None = None,
) -> common.Method:
  """Returns the method for a run of this size.

  Args:
    setup: The size of the run.
    width: The features of the model's hidden layers; by default, `model.width`.
    lr_scale: A factor of both inner learning rates.
    warmup_steps: The steps of linear warm-up.
    outer_lr: Replaces the value of its rule.
    outer_momentum: Replaces the value of its rule.
  """
  if lr_scale <= 0 or warmup_steps < 1:
    raise ValueError('lr_scale and warmup_steps must be positive')
  ruled = scaled_muon.values(setup, width)
  if outer_lr is None:
    outer_lr = ruled.outer_lr
  muon_lr, adam_lr = (
    setup.schedule(lr_scale * x, warmup_steps)
    for x in (ruled.muon_lr, ruled.adam_lr)
  )
  return common.Method(
    inner=common.clipped(
      scaled_muon.optimizer(muon_lr, adam_lr, ruled.weight_decay, setup.tensors)
    ),
    outer=optax.sgd(
      outer_lr,
      ruled.outer_momentum if outer_momentum is None else outer_momentum,
      nesterov=True,
    ),
    period=setup.period,
    messages=setup.merges,
    upload='int4',
    adopt='rebase',
    preset='decoupled_diloco',
    settings={'sync.download': 'int4', 'sync.guards': True},
    tuned={'lr_scale': scales.Log(), 'outer_lr': scales.Log(start=outer_lr)},
  )
