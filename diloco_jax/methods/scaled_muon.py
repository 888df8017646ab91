"""The inner optimizer of `decoupled_muloco`, for the tensors of any model."""

import optax

from diloco_jax import scaling_rules
from diloco_jax.algorithm import muon
from diloco_jax.algorithm import tensors
from diloco_jax.methods import common


def values(setup: common.Setup, width: int | None) -> scaling_rules.Values:
  """Returns the hyperparameters for a run of this size."""
  width = setup.width if width is None else width
  if not isinstance(width, int | float) or width < 1:
    raise ValueError(f'width must be a number of at least 1, not {width!r}')
  return scaling_rules.values(setup.islands, setup.period, width)


def _label(tensor: tensors.Tensor) -> str:
  if tensor.role == tensors.HIDDEN:
    return 'hidden'
  is_decayed = tensor.role == tensors.OTHER and tensor.is_matrix
  return 'decayed' if is_decayed else 'other'


def optimizer(
  muon_lr: optax.Schedule,
  adam_lr: optax.Schedule,
  weight_decay: float,
  rules: str,
  momentum: float = scaling_rules.MUON_MOMENTUM,
) -> optax.GradientTransformation:
  """Returns Muon for the hidden matrices, and AdamW for the other tensors.

  Convolution kernels, attention projections and stacked layers count as matrices.
  Embeddings and vectors have no weight decay. `rules` are those of `sync.tensors`.
  """
  betas = scaling_rules.BETA1, scaling_rules.BETA2

  def make(described: muon.Described) -> optax.GradientTransformation:
    axes = muon.matrix_axes(described)
    parts = {
      'hidden': muon.muon(muon_lr, momentum, weight_decay, axes),
      'decayed': optax.adamw(adam_lr, *betas, weight_decay=weight_decay),
      'other': optax.adam(adam_lr, *betas),
    }
    return optax.partition(parts, lambda x: common.by_tensor(_label, x, rules))

  return muon.with_description(make, rules)
