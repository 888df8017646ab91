"""FP8 products against NumPy."""

import jax
import jax.numpy as jnp
import ml_dtypes
import numpy as np
import pytest

from diloco_jax.errors import UserError
from diloco_jax.models import fp8


def rounded(x, dtype):
  """Halves or doubles a tensor until it just fits, and rounds it."""
  x, scale = np.float64(x), 1.0
  top = float(ml_dtypes.finfo(dtype).max)
  while np.abs(x * scale).max() >= top:
    scale /= 2
  while np.abs(x * scale).max() < top / 2:
    scale *= 2
  return np.float64((x * scale).astype(np.float32).astype(dtype)) / scale


@jax.jit
def product_and_gradients(x, w, gradient):
  with fp8.enabled(True):
    y, pull_back = jax.vjp(fp8.matmul, x, w)
  return y, *pull_back(gradient)


def draw(dtype, sizes=(1.0, 1.0, 1.0)):
  rng = np.random.default_rng(0)
  shapes = (2, 24, 48), (48, 80), (2, 24, 80)
  return [
    (size * rng.standard_normal(shape)).astype(dtype)
    for size, shape in zip(sizes, shapes, strict=True)
  ]


@pytest.mark.accelerator
@pytest.mark.parametrize('sizes', [(1.0, 0.02, 1e-9), (3e4, 1e-4, 50.0)])
@pytest.mark.parametrize('dtype', [np.float32, ml_dtypes.bfloat16])
def test_the_factors_are_rounded_at_any_magnitude(dtype, sizes):
  x, w, gradient = draw(dtype, sizes)
  found = product_and_gradients(x, w, gradient)
  x = rounded(x, ml_dtypes.float8_e4m3fn)
  w = rounded(w, ml_dtypes.float8_e4m3fn)
  gradient = rounded(gradient, ml_dtypes.float8_e5m2)
  wanted = x @ w, gradient @ w.T, np.einsum('bli,blo->io', x, gradient)
  for got, exact in zip(found, wanted, strict=True):
    assert got.dtype == dtype
    # Unrounded factors would be off by 0.03, and a bfloat16 result by 0.002.
    error = np.linalg.norm(np.float64(got) - exact) / np.linalg.norm(exact)
    assert error < 0.004


@pytest.mark.accelerator
def test_zeros_give_zeros():
  x, w, gradient = draw(np.float32)
  y, of_x, of_w = product_and_gradients(x, 0 * w, 0 * gradient)
  assert not (y.any() or of_x.any() or of_w.any())


@pytest.mark.accelerator
@pytest.mark.parametrize('value', [np.nan, np.inf])
@pytest.mark.parametrize('position', range(3))
def test_a_value_that_is_not_finite_reaches_a_gradient(position, value):
  arrays = draw(np.float32)
  arrays[position].flat[5] = value
  _, of_x, of_w = product_and_gradients(*arrays)
  assert not (np.isfinite(of_x).all() and np.isfinite(of_w).all())


def test_a_jitted_function_follows_the_context():
  x, w, _ = draw(np.float32)
  matmul = jax.jit(fp8.matmul)
  before = matmul(x, w)
  with fp8.enabled(True):
    assert not np.allclose(matmul(x, w), before, atol=1e-2)
  np.testing.assert_array_equal(matmul(x, w), before)


def test_float16_is_refused():
  x, w, _ = draw(jnp.float16)
  with fp8.enabled(True), pytest.raises(UserError, match='float16'):
    fp8.matmul(x, w)
