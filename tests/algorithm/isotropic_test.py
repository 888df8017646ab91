"""IsoLoCo's merge against its published equations in NumPy."""

import jax
import numpy as np
import pytest

from diloco_jax import algorithm
from diloco_jax.algorithm import isotropic
from diloco_jax.algorithm.tensors import Tensor


def reference(x):
  u, values, vt = np.linalg.svd(np.float64(x), full_matrices=False)
  return values.mean(-1)[..., None, None] * (u @ vt)


def merged(x, axes='io'):
  return isotropic.merged(jax.numpy.array(x), Tensor(axes, 'hidden'))


def decaying(rows, columns, seed=0):
  """A matrix whose singular values fall by a factor of 100, as updates do."""
  x = np.random.default_rng(seed).normal(size=(rows, columns))
  u, values, vt = np.linalg.svd(x, full_matrices=False)
  return np.float32(u * np.geomspace(1, 0.01, len(values)) @ vt)


def error(got, wanted):
  return np.linalg.norm(got - wanted) / np.linalg.norm(wanted)


def test_outer_steps_follow_the_equations():
  rng = np.random.default_rng(0)
  shapes = {'embed': (9, 4), 'stack': (3, 4, 6), 'gains': (3, 4), 'bias': (5,)}

  def draw():
    return {k: rng.standard_normal(x, np.float32) for k, x in shapes.items()}

  tx, theta = algorithm.outer_optimizer(1.8, 0.8), draw()
  wanted, state = dict(theta), tx.init(theta)
  momentum = dict.fromkeys(shapes, 0.0)
  merge = algorithm.make_merge(
    tx, {'embed': True}, 'isotropic', frozenset({'stack', 'gains'})
  )
  for _ in range(3):
    deltas, weights = [draw(), draw(), draw()], np.float32([1, 3, 0])
    theta, state = merge(theta, state, deltas, weights, 1.0)
    for name in shapes:
      mean = np.average([x[name] for x in deltas], 0, weights)
      step = reference(mean) if name in ('embed', 'stack') else mean
      momentum[name] = 0.8 * momentum[name] + step
      wanted[name] = wanted[name] - 1.8 * (step + 0.8 * momentum[name])
      np.testing.assert_allclose(theta[name], wanted[name], atol=1e-4)


@pytest.mark.integration
@pytest.mark.parametrize('side_max', [0, 1000], ids=['gram', 'svd'])
@pytest.mark.parametrize('shape', [(48, 48), (200, 40), (1, 7)])
def test_both_methods_at_any_scale(monkeypatch, side_max, shape):
  monkeypatch.setattr(isotropic, '_EXACT_SIDE_MAX', side_max)
  x, equalize = decaying(*shape), jax.jit(lambda x: merged(x))
  for scale in 1e-25, 1.0, 1e25:
    assert error(np.float64(equalize(x * scale)) / scale, reference(x)) < 2e-3
  assert not np.any(equalize(0 * x))


def test_a_convolution_kernel_is_one_matrix():
  x = decaying(3 * 3 * 4, 5)
  got = merged(x.reshape(3, 3, 4, 5), 'iiio')
  assert error(got.reshape(x.shape), reference(x)) < 1e-4


def test_a_slice_of_an_embedding_approximates_the_whole():
  x = decaying(4096, 16)
  assert error(merged(x[1::4]), reference(x)[1::4]) < 0.1


def test_the_rounding_of_parameters_does_not_shrink_a_step_of_rank_one():
  rng = np.random.default_rng(0)
  anchor = rng.standard_normal((48, 48), np.float32)
  step = np.float32(1e-4 * np.outer(*rng.normal(size=(2, 48))))
  assert error(merged(anchor - (anchor - step)), merged(step)) < 0.01
