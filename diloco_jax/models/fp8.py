"""Matrix products in FP8, with the formats of Micikevicius et al., arXiv 2209.05433.

Activations and weights are rounded to E4M3, and gradients to E5M2. Each tensor is
scaled by its current largest value. Flax's `fp8_ops` keep a history of earlier values
instead, which every checkpoint, merge and optimizer would have to carry.

Shapes in names: T tokens, I inputs, O outputs.
"""

from typing import NamedTuple

import jax
from jax.custom_derivatives import CustomVJPPrimal
from jax.custom_derivatives import SymbolicZero
import jax.numpy as jnp
from jax.typing import DTypeLike

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError

# Whether `matmul` uses FP8. JAX does not reuse a trace that had another value.
enabled = jax.make_user_context(default_value=False)

# Keeps the product of two scales within the range of float32.
_EXPONENT_MAX = 60


class _Quantized(NamedTuple):
  """A tensor that is approximately `values * scale`."""

  values: jax.Array
  scale: jax.Array


def _quantize(x: jax.Array, dtype: DTypeLike) -> _Quantized:
  """Scales by a power of two, which adds no rounding, and rounds to `dtype`.

  NaN and infinite values are not clipped, so that the step is still skipped.
  """
  largest = jnp.max(jnp.abs(x)).astype(jnp.float32)
  limit = float(jnp.finfo(dtype).max)  # type: ignore[no-untyped-call]
  _, exponent = jnp.frexp(largest / limit)
  exponent = jnp.maximum(exponent, -_EXPONENT_MAX)
  values = x.astype(jnp.float32) * jnp.ldexp(jnp.float32(1), -exponent)
  return _Quantized(values.astype(dtype), jnp.ldexp(jnp.float32(1), exponent))


def _product(
  a: _Quantized,
  b: _Quantized,
  axes: tuple[int, int],
  dtype: DTypeLike,
  precision: jax.lax.Precision,
) -> jax.Array:
  """Contracts one axis of each tensor. XLA passes the scales on to cuBLASLt."""
  product = jax.lax.dot_general(
    a.values,
    b.values,
    (((axes[0],), (axes[1],)), ((), ())),
    precision=precision,
    preferred_element_type=dtype,
  )
  return product * (a.scale * b.scale).astype(dtype)


class _Residuals(NamedTuple):
  """The factors that the backward pass needs. Each serves the other's gradient."""

  x: _Quantized | None
  w: _Quantized | None


def _quantized_product(
  x_TxI: jax.Array, w_IxO: jax.Array
) -> tuple[jax.Array, _Residuals]:
  x = _quantize(x_TxI, jnp.float8_e4m3fn)
  w = _quantize(w_IxO, jnp.float8_e4m3fn)
  y_TxO = _product(x, w, (1, 0), x_TxI.dtype, jax.lax.Precision.DEFAULT)
  return y_TxO, _Residuals(x, w)


@jax.custom_vjp
def _fp8_matmul(x_TxI: jax.Array, w_IxO: jax.Array) -> jax.Array:
  return _quantized_product(x_TxI, w_IxO)[0]


def _forward(
  x: CustomVJPPrimal, w: CustomVJPPrimal
) -> tuple[jax.Array, _Residuals]:
  y_TxO, factors = _quantized_product(x.value, w.value)
  return y_TxO, _Residuals(
    x=factors.x if w.perturbed else None, w=factors.w if x.perturbed else None
  )


def _backward(
  residuals: _Residuals, gradient_TxO: jax.Array | SymbolicZero
) -> tuple[jax.Array | None, jax.Array | None]:
  if isinstance(gradient_TxO, SymbolicZero):
    return None, None
  x, w = residuals
  dtype = gradient_TxO.dtype
  gradient = _quantize(gradient_TxO, jnp.float8_e5m2)
  # The default lets a GPU add in less than float32, which long sums cannot afford.
  precision = jax.lax.Precision.HIGHEST
  return (
    None if w is None else _product(gradient, w, (1, 1), dtype, precision),
    None if x is None else _product(x, gradient, (0, 0), dtype, precision),
  )


_fp8_matmul.defvjp(_forward, _backward, symbolic_zeros=True)


def matmul(x: jax.Array, w_IxO: jax.Array) -> jax.Array:
  """Returns `x @ w` in the dtype of `x`, and multiplies in FP8 if that is enabled."""
  w_IxO = w_IxO.astype(x.dtype)
  if not enabled.value:
    return x @ w_IxO
  if x.dtype == jnp.float16:  # Its gradients would lose their loss scale.
    got = 'True, with float16 activations'
    raise UserError([Problem('inner.fp8', got, 'bfloat16 or float32', '')])
  y_TxO = _fp8_matmul(x.reshape(-1, x.shape[-1]), w_IxO)
  return y_TxO.reshape(*x.shape[:-1], -1)
