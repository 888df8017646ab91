"""The inner optimizer of `decoupled_muloco`, for the tensors of any model."""

import optax
from optax.contrib import MuonDimensionNumbers

from diloco_jax import scaling_rules
from diloco_jax.algorithm import tensors
from diloco_jax.methods import common
from diloco_jax.pytrees import PyTree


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

  def fitted(params: PyTree) -> optax.GradientTransformation:
    # The axes of a tensor depend on its siblings, which a partition hides.
    axes = common.by_tensor(
      lambda x: (
        MuonDimensionNumbers(x.where('i'), x.where('o'))
        if x.role == tensors.HIDDEN
        else optax.MaskedNode()
      ),
      params,
      rules,
    )
    hidden = optax.contrib.muon(
      muon_lr,
      beta=momentum,
      weight_decay=weight_decay,
      muon_weight_dimension_numbers=lambda _: axes,
    )
    parts = {
      'hidden': hidden,
      'decayed': optax.adamw(adam_lr, *betas, weight_decay=weight_decay),
      'other': optax.adam(adam_lr, *betas),
    }
    return optax.partition(parts, lambda x: common.by_tensor(_label, x, rules))

  def update(
    updates: PyTree, state: PyTree, params: PyTree = None
  ) -> tuple[PyTree, PyTree]:
    updates, state = fitted(params).update(updates, state, params)
    return updates, state

  return optax.GradientTransformation(lambda x: fitted(x).init(x), update)
