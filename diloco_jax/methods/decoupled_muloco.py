"""Decoupled MuLoCo: asynchronous islands with Muon, rebasing and 4-bit messages.

  diloco-jax train --config=quickstart --config.method=decoupled_muloco

  Each island:    Muon on the hidden matrices, and AdamW on the other tensors
  Each fragment:  b ← μb + mean Δ;  Θ ← Θ - γ (mean Δ + μb)
  Each adoption:  θ_m ← Θ + the steps that the island has taken since it sent Δ_m

This is no published method. It combines Decoupled DiLoCo (arXiv 2604.21428) with
MuLoCo (arXiv 2505.23725), and has the guards of the default preset. Its learning rates,
weight decay and outer momentum follow the islands, the period and the model's width.
Those rules were tuned for pretraining small transformers; see docs/pretraining.md.
"""

from collections.abc import Callable

import jax
import optax

from diloco_jax import algorithm
from diloco_jax import scaling_rules
from diloco_jax.algorithm.tensors import Tensor
from diloco_jax.methods import common
from diloco_jax.pytrees import PyTree


def _by_tensor(choose: Callable[[Tensor], object], params: PyTree) -> PyTree:
  described = algorithm.describe(params)
  chosen = [choose(described[x]) for x in algorithm.leaf_names(params)]
  return jax.tree.unflatten(jax.tree.structure(params), chosen)


def _matrix_axes(
  tensor: Tensor,
) -> optax.contrib.MuonDimensionNumbers:
  return optax.contrib.MuonDimensionNumbers(
    tensor.where('i'), tensor.where('o')
  )


def _muon(
  muon_lr: optax.Schedule, adam_lr: optax.Schedule, weight_decay: float
) -> optax.GradientTransformation:
  """Also orthogonalizes convolution kernels, attention heads and stacked layers."""

  def optimizer(params: PyTree) -> optax.GradientTransformation:
    # The axes of a tensor depend on its siblings, which a partition hides.
    axes = _by_tensor(_matrix_axes, params)
    hidden = optax.contrib.muon(
      muon_lr,
      beta=scaling_rules.MUON_MOMENTUM,
      weight_decay=weight_decay,
      muon_weight_dimension_numbers=lambda own: jax.tree.map(
        lambda x, y: x if isinstance(x, optax.MaskedNode) else y,
        own,
        axes,
        is_leaf=lambda x: isinstance(x, optax.MaskedNode),
      ),
    )
    betas = scaling_rules.BETA1, scaling_rules.BETA2
    parts = {
      'hidden': hidden,
      'decayed': optax.adamw(adam_lr, *betas, weight_decay=weight_decay),
      'other': optax.adam(adam_lr, *betas),
    }
    return optax.partition(parts, lambda x: _by_tensor(_label, x))

  return optax.GradientTransformation(
    lambda params: optimizer(params).init(params),
    lambda grads, state, params: optimizer(params).update(grads, state, params),
  )


def _label(tensor: Tensor) -> str:
  if tensor.role == 'hidden':
    return 'hidden'
  return 'decayed' if tensor.role == 'other' and tensor.is_matrix else 'other'


def make(
  setup: common.Setup,
  width: int | None = None,
  lr_scale: float = 1.0,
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
  width = setup.width if width is None else width
  if width < 1 or warmup_steps < 1:
    raise ValueError('width and warmup_steps must be at least 1')
  ruled = scaling_rules.values(setup.islands, setup.period, width)
  muon_lr, adam_lr = (
    setup.schedule(lr_scale * x, warmup_steps)
    for x in (ruled.muon_lr, ruled.adam_lr)
  )
  return common.Method(
    inner=common.clipped(_muon(muon_lr, adam_lr, ruled.weight_decay)),
    outer=optax.sgd(
      ruled.outer_lr if outer_lr is None else outer_lr,
      ruled.outer_momentum if outer_momentum is None else outer_momentum,
      nesterov=True,
    ),
    period=setup.period,
    messages=setup.merges,
    upload='int4',
    adopt='rebase',
    preset='decoupled_diloco',
    settings={'sync.download': 'int4', 'sync.guards': True},
  )
