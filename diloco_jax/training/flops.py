"""Counts the floating-point operations of a traced program."""

import math

from jax.extend import core

from diloco_jax.models.options import ROUTING_SCOPE
from diloco_jax.training import sharding

# JAX puts what the backward pass computes again into a scope of this name.
_REMATERIALIZED = 'rematted_computation'
# Attention multiplies two matrices in its forward pass and four in its backward
# pass. A kernel that holds only a part of the backward pass is listed with 0.
_SPLASH_PRODUCTS = {'fwd': 2, 'dkv': 4, 'dq': 0}
_CUDNN_PRODUCTS = {
  'dot_product_attention_fwd_wrapper': 2,
  'dot_product_attention_bwd_wrapper': 4,
}
_CUDNN_HEADS_FIRST = 1  # The layout BNTH; the default is BTNH.


def count(jaxpr: core.Jaxpr, *, rematerialized: bool = True) -> int:
  """Returns the FLOPs of all matrix products and convolutions, on all devices.

  A multiply-add is two operations, and elementwise operations are left out.
  The body of a `scan` counts as often as it runs, and that of a `while` loop
  once. Of the branches of a `cond`, the most expensive one counts.

  Splash attention and cuDNN attention count as the plain attention that they
  replace: with the whole matrix of scores, whatever the mask. Any other Pallas
  kernel counts by its `cost_estimate`, or else by its body and its grid.

  Args:
    jaxpr: The program.
    rematerialized: Whether to count what `jax.checkpoint` computes again, and
      the products that route tokens to experts. Neither are model FLOPs.
  """
  return sum(
    _equation(x, rematerialized)
    for x in jaxpr.eqns
    if rematerialized or _is_of_model(x)
  )


def _is_of_model(equation: core.JaxprEqn) -> bool:
  scopes = str(equation.source_info.name_stack)
  return _REMATERIALIZED not in scopes and ROUTING_SCOPE not in scopes


def _equation(equation: core.JaxprEqn, rematerialized: bool) -> int:
  own = _operation(equation)
  if own is not None:
    return own
  inner = [
    count(x, rematerialized=rematerialized)
    for x in core.jaxprs_in_params(equation.params)
  ]
  if equation.primitive.name == 'cond':
    return max(inner)
  return _repeats(equation) * sum(inner)


def _repeats(equation: core.JaxprEqn) -> int:
  """Returns how often the programs inside an equation run."""
  name, params = equation.primitive.name, equation.params
  if name == 'scan':
    return int(params['length'])
  if name == 'shard_map':  # Its body has the shapes of one device.
    axes = params.get('newly_manual_axes', params.get('manual_axes', ()))
    # One island's step counts once, also on the mesh of all islands.
    own = (axis for axis in axes if axis != sharding.ISLAND)
    return math.prod(params['mesh'].shape[axis] for axis in own)
  if name == 'pallas_call':
    grid = params['grid_mapping'].grid
    return math.prod(size for size in grid if isinstance(size, int))
  return 1


def _operation(equation: core.JaxprEqn) -> int | None:
  """Returns the FLOPs of an equation that is counted as a whole, else None."""
  name, params = equation.primitive.name, equation.params
  inputs: list[tuple[int, ...]]
  inputs = [getattr(x.aval, 'shape', ()) for x in equation.invars]
  outputs = [getattr(x.aval, 'shape', ()) for x in equation.outvars]
  if name == 'dot_general':
    (summed, _), _ = params['dimension_numbers']
    return 2 * math.prod(outputs[0]) * math.prod(inputs[0][i] for i in summed)
  if name == 'ragged_dot_general':
    numbers = params['ragged_dot_dimension_numbers']
    (_, summed), (_, batch) = numbers.dot_dimension_numbers
    shared = {*summed, *batch, *numbers.rhs_group_dimensions}
    columns = (x for i, x in enumerate(inputs[1]) if i not in shared)
    return 2 * math.prod(inputs[0]) * math.prod(columns)
  if name == 'conv_general_dilated':
    features = inputs[1][params['dimension_numbers'].rhs_spec[0]]
    # Zeros between the inputs, as in the gradient of a stride, cost nothing.
    holes = math.prod(params['lhs_dilation'])
    every = 2 * math.prod(outputs[0]) * math.prod(inputs[1]) // features
    return int(every // holes)
  if name in _CUDNN_PRODUCTS:
    length = inputs[1][2 if params['layout'] == _CUDNN_HEADS_FIRST else 1]
    return _CUDNN_PRODUCTS[name] * 2 * math.prod(inputs[0]) * length
  if name != 'pallas_call':
    return None
  words = (params['name'] or '').split('_')  # Such as splash_mha_fwd_residuals.
  if words[0] == 'splash' and len(words) > 2 and words[2] in _SPLASH_PRODUCTS:
    queries, keys, *_ = inputs[params['grid_mapping'].num_index_operands :]
    return int(_SPLASH_PRODUCTS[words[2]] * 2 * math.prod(queries) * keys[-2])
  estimate = params['cost_estimate']
  return None if estimate is None else int(estimate.flops)
