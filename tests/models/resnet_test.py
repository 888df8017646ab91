"""The network's convolution against its definition, on maps of any size."""

import itertools

from absl.testing import absltest
from absl.testing import parameterized
import jax
import numpy as np

from diloco_jax.models import resnet


def by_definition(x, kernel, stride):
  batch, height, width, _ = x.shape
  size = len(kernel)
  y = np.zeros((batch, height, width, kernel.shape[-1]))
  for row, column, i, j in np.ndindex(height, width, size, size):
    r, c = row + i - size // 2, column + j - size // 2
    if 0 <= r < height and 0 <= c < width:
      y[:, row, column] += x[:, r, c] @ kernel[i, j]
  return y[:, ::stride, ::stride]


class ConvolutionTest(parameterized.TestCase):
  @parameterized.parameters(
    itertools.product(
      ((1, 1), (2, 2), (3, 4), (resnet.SMALL_MAP + 1, 2)),
      ((1, 2), (3, 1), (3, 2), (7, 2)),
    )
  )
  def test_small_and_large_maps(self, pixels, layer):
    size, stride = layer
    rng = np.random.default_rng(0)
    # Small whole numbers, so that the order of a sum does not matter.
    x = rng.integers(-9, 9, (2, *pixels, 3)).astype(np.float32)
    kernel = rng.integers(-9, 9, (size, size, 3, 5)).astype(np.float32)
    found = jax.jit(resnet.convolve, static_argnums=2)(x, kernel, stride)
    np.testing.assert_array_equal(found, by_definition(x, kernel, stride))


if __name__ == '__main__':
  absltest.main()
