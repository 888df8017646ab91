"""SparseLoCo's compression against the published equations in NumPy."""

import numpy as np
import pytest

from diloco_jax import algorithm as A
from diloco_jax.algorithm import compress


def reference(x, k):
  """Returns Q(TopK(x)) for a matrix of whole 64 x 64 blocks."""
  kept = np.zeros(x.shape, bool)
  for i in range(0, x.shape[0], 64):
    for j in range(0, x.shape[1], 64):
      block = np.abs(x[i : i + 64, j : j + 64])
      kept[i : i + 64, j : j + 64] = block >= np.sort(block, None)[-k]
  values = x[kept].astype(np.float64)
  centered = values - values.mean()
  bins = np.clip(np.round(centered / (1.5 * centered.std()) + 2), 0, 3)
  sent = np.zeros(x.shape, np.float32)
  sent[kept] = [values.mean() + centered[bins == b].mean() for b in bins]
  return sent


def round_trip(x, k=128, bits=2):
  codec = compress.topk_codec(k, bits)
  buffers = A.to_buffers(A.encode({'x': x}, codec))
  return np.asarray(A.decode(A.from_buffers({'x': x}, codec, buffers))['x'])


def normal(*shape):
  return np.asarray(np.random.default_rng(0).normal(size=shape), np.float32)


@pytest.mark.integration
@pytest.mark.parametrize('k', [1, 32, 240, 4096])
def test_it_equals_the_equations(k):
  x = normal(128, 192) ** 3
  np.testing.assert_allclose(round_trip(x, k), reference(x, k), atol=1e-4)


@pytest.mark.integration
@pytest.mark.parametrize(
  ('shape', 'count'),
  [((), 1), ((0, 4), 0), ((64,), 2), ((67, 3), 6), ((2, 64, 64), 256)],
)
def test_other_shapes_keep_their_largest_values(shape, count):
  x = normal(*shape)
  sent = round_trip(x)
  assert sent.shape == shape and np.count_nonzero(sent) == count
  if x.size:
    assert sent.flat[np.abs(x).argmax()] * x.flat[np.abs(x).argmax()] > 0


@pytest.mark.parametrize('scale', [0.0, 1e-30, 1e36])
def test_the_scale_does_not_matter(scale):
  x = normal(64, 64)
  np.testing.assert_allclose(
    round_trip(x * np.float32(scale)), round_trip(x) * scale, rtol=1e-5
  )


@pytest.mark.parametrize('bad', [np.nan, np.inf])
def test_the_syncer_sees_what_is_not_finite(bad):
  x = normal(64, 64)
  x[3, 4] = bad
  assert not np.isfinite(round_trip(x)).all()


def test_a_value_takes_nine_bits_at_the_default_density():
  encoded = A.encode({'x': normal(64, 64)}, compress.topk_codec(128, 2))
  assert encoded.nbytes == 128 * 9 // 8 + 4 * 4


def test_any_bytes_decode_without_an_error():
  codec, x = compress.topk_codec(128, 2), {'x': normal(67, 70)}
  packed, means = A.to_buffers(A.encode(x, codec))
  noise = np.random.default_rng(0).integers(256, size=packed.size, dtype='u1')
  for garbage in noise, noise * 0, noise | 255:
    decoded = A.decode(A.from_buffers(x, codec, (garbage, means)))['x']
    assert decoded.shape == (67, 70) and np.isfinite(decoded).all()
