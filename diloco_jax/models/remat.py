"""What a rematerialized layer keeps for the backward pass."""

from collections.abc import Callable

import jax
from jax.extend import core

from diloco_jax.models import attention

Policy = Callable[..., bool]

_policies = jax.checkpoint_policies


def _is_gpu_kernel(primitive: core.Primitive, *_: object, **__: object) -> bool:
  """JAX gives the residuals of its GPU kernel no checkpoint name."""
  return primitive.name.startswith('dot_product_attention_fwd')


_ATTENTION = _policies.save_from_both_policies(
  _policies.save_only_these_names(attention.OUTPUT), _is_gpu_kernel
)

# By the value of `model.remat_policy`. A layer's input is always kept.
POLICIES: dict[str, Policy | None] = {
  'input': None,
  'attention': _ATTENTION,
  'matmuls': _policies.save_from_both_policies(
    _ATTENTION, _policies.dots_with_no_batch_dims_saveable
  ),
}
