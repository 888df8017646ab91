"""Codecs of few bits: bounds of their errors, and what must not be lost."""

import math

from absl.testing import absltest
from absl.testing import parameterized
import hypothesis
from hypothesis import strategies as st
from hypothesis.extra import numpy as st_np
import jax
import jax.numpy as jnp
import numpy as np
import pytest

from diloco_jax import algorithm as A
from diloco_jax.algorithm import compress

BLOCK = 256
BITS = {'int8': 8, 'int4': 4, 'fp4_e3m0': 4, 'int2': 2}
TOPS = {'int8': 127, 'int4': 7, 'int2': 1}
SIZES = (0, 1, 2, 3, 5, 255, 256, 257, 300, 1024)
# f32 is flushed to zero below its normal numbers; such a block is zeros.
SMALL = 1e-36

settings = hypothesis.settings(deadline=None, max_examples=60, derandomize=True)
floats = st.floats(-(2.0**100), 2.0**100, width=32)


def tensors():
  # Few shapes, since each is compiled.
  shapes = st.sampled_from([(), (7,), (3, 5), (2, 3, 50), (257,), (0, 4)])
  return shapes.flatmap(
    lambda shape: st_np.arrays(np.float32, shape, elements=floats)
  )


def there_and_back(value, codec):
  encoded = A.encode({'x': jnp.asarray(value)}, codec)
  return np.asarray(A.decode(encoded)['x'])


def largest(value):
  """Of each element's block, in the element's place."""
  flat = np.abs(np.ravel(value))
  tops = [
    np.full(len(flat[k : k + BLOCK]), flat[k : k + BLOCK].max())
    for k in range(0, flat.size, BLOCK)
  ]
  return np.concatenate(tops or [flat]).reshape(np.shape(value))


class ErrorTest(parameterized.TestCase):
  @parameterized.parameters(*TOPS)
  @pytest.mark.integration
  def test_integers_are_off_by_half_a_level(self, codec):
    @settings
    @hypothesis.given(tensors())
    def check(value):
      got = there_and_back(value, codec)
      self.assertEqual((got.shape, got.dtype), (value.shape, np.float32))
      bound = largest(value) / TOPS[codec] * 0.5001 + SMALL
      np.testing.assert_array_less(np.abs(got - value), bound)

    check()

  @pytest.mark.integration
  def test_e3m0_is_off_by_a_third_or_half_of_the_smallest(self):
    @settings
    @hypothesis.given(tensors())
    def check(value):
      got = there_and_back(value, 'fp4_e3m0')
      self.assertEqual((got.shape, got.dtype), (value.shape, np.float32))
      smallest = largest(value) / 64
      bound = np.maximum(np.abs(value) / 2.99, smallest * 0.5001) + SMALL
      np.testing.assert_array_less(np.abs(got - value), bound)

    check()

  def test_e3m0_levels(self):
    value = np.float32([64, 47, 49, -3.1, 2.9, 1, 0.6, 0.4, 0])
    got = there_and_back(value, 'fp4_e3m0')
    np.testing.assert_allclose(got, [64, 32, 64, -4, 2, 1, 1, 0, 0], rtol=1e-6)

  def test_all_levels_of_four_bits_come_back(self):
    value = np.float32(range(-7, 8))
    np.testing.assert_allclose(there_and_back(value, 'int4'), value, rtol=1e-6)

  @parameterized.parameters(*BITS)
  def test_zero_stays_zero(self, codec):
    value = np.zeros((5, 100), np.float32)
    value[3, 7] = 1e-3
    got = there_and_back(value, codec)
    np.testing.assert_array_equal(got[value == 0], 0)
    self.assertGreater(got[3, 7], 0.99e-3)

  @parameterized.parameters(*BITS)
  def test_a_block_does_not_feel_its_neighbour(self, codec):
    value = np.concatenate([np.full(BLOCK, 1e6), np.full(BLOCK, 1e-6)])
    got = there_and_back(np.float32(value), codec)
    np.testing.assert_allclose(got, value, rtol=1e-6)

  @parameterized.parameters(*BITS)
  def test_denormals_are_nothing_and_huge_values_stay_finite(self, codec):
    tiny = there_and_back(np.float32([1e-40, -1e-45, 0]), codec)
    np.testing.assert_array_equal(tiny, 0)
    top = np.finfo(np.float32).max
    if codec == 'int2':
      top /= 8  # its only level has no inverse above that
    got = there_and_back(np.float32([top, -top, 0]), codec)
    np.testing.assert_allclose(got, [top, -top, 0], rtol=1e-6)

  @parameterized.product(codec=list(BITS), bad=[np.nan, np.inf, -np.inf])
  def test_what_is_no_number_is_seen_by_who_decodes(self, codec, bad):
    value = np.ones(2 * BLOCK, np.float32)
    value[BLOCK + 5] = bad
    got = there_and_back(value, codec)
    self.assertFalse(np.isfinite(got[BLOCK:]).all())
    self.assertTrue(np.isfinite(got[:BLOCK]).all())

  @parameterized.parameters(*BITS)
  def test_in_a_large_tensor_too_wherever_it_stands(self, codec):
    """Large reductions are other code than small ones, in XLA for CPUs."""
    for bad in (np.nan, np.inf, -np.inf):
      value = np.full((4 * BLOCK, BLOCK), 1e37, np.float32)
      np.fill_diagonal(value, bad)
      finite = np.isfinite(there_and_back(value, codec)).all(axis=1)
      np.testing.assert_array_equal(finite, np.arange(len(value)) >= BLOCK)


class BytesTest(parameterized.TestCase):
  @parameterized.product(codec=list(BITS), size=SIZES)
  @pytest.mark.integration
  def test_packed_without_a_gap(self, codec, size):
    tree = {'x': np.ones(size, np.float32)}
    encoded = A.encode(tree, codec)
    packed = math.ceil(size * BITS[codec] / 8)
    self.assertEqual(encoded.nbytes, packed + 4 * math.ceil(size / BLOCK))
    self.assertEqual(sum(x.nbytes for x in encoded.arrays), encoded.nbytes)
    self.assertEqual(
      A.encoded_spec(tree, codec),
      tuple((x.shape, np.dtype(x.dtype)) for x in encoded.arrays),
    )

  def test_four_bits_are_at_most_four_and_a_quarter(self):
    tree = {'w': np.ones((64, 256), np.float32), 'b': np.ones(256, np.float32)}
    for codec in ('int4', 'fp4_e3m0'):
      bits = 8 * A.encode(tree, codec).nbytes / (64 * 256 + 256)
      self.assertLessEqual(bits, 4.25)

  @parameterized.parameters(*BITS)
  def test_through_buffers_and_jit(self, codec):
    tree = {'x': np.float32(np.random.default_rng(0).normal(size=(3, 99)))}
    encoded = jax.jit(lambda x: A.encode(x, codec))(tree)
    back = A.from_buffers(tree, codec, A.to_buffers(encoded))
    np.testing.assert_array_equal(
      A.decode(back)['x'], jax.jit(A.decode)(encoded)['x']
    )


@pytest.mark.parametrize('codec', TOPS)
def test_rounding_within_a_program_equals_decoding(codec):
  rng = np.random.default_rng(0)
  shapes = (), (0, 256), (3, 100), (3, 512)
  tree = {str(x): rng.normal(size=x).astype('f') for x in shapes}
  tree['(3, 512)'][:, :256] *= np.float32([[0], [np.nan], [np.inf]])
  expected = compress.decode(compress.encode(tree, codec))
  jax.tree.map(
    np.testing.assert_array_equal, compress.rounded(tree, codec), expected
  )


if __name__ == '__main__':
  absltest.main()
