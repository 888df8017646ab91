"""A task in float16 learns like its twin in float32."""

import itertools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import diloco_jax
from diloco_jax.training import loss_scaling
from tests.runtimes.virtual import any_task_test

PIXELS = 4096


class Faint:
  """Each element of its gradient is below the smallest number of float16."""

  def __init__(self, stored, computed):
    self._stored, self._computed = stored, computed

  def init(self, key):
    return {'bias': jnp.zeros(3, self._stored)}, {}

  def loss(self, params, state, batch, key, train):
    bias = params['bias'].astype(self._computed)
    image = jnp.broadcast_to(bias, (len(batch['x']), PIXELS, 3))
    error = image.astype(jnp.float32) - batch['x'][:, None]
    return 0.01 * jnp.mean(error**2), (state, {})

  def inner_optimizer(self, options):
    return optax.adam(2e-4, eps=1e-12)

  def batches(self, split, lease):
    batch = {'x': np.full((8, 3), 0.005, np.float32)}
    return itertools.repeat(batch) if split == 'train' else [batch]


def _gradient(size, dtype):
  def loss(w):
    return size * jnp.sum(w.astype(dtype).astype(jnp.float32))

  _, pullback = jax.vjp(loss, jnp.ones(4))
  return lambda scale: pullback(scale)[0]


@pytest.mark.parametrize('size', [0.0, 1e-13, 1e-8, 1.0, 300.0, 1e7])
def test_a_gradient_of_any_size_survives(size):
  found = loss_scaling.gradients(_gradient(size, jnp.float16), jnp.ones(4))
  np.testing.assert_allclose(found, size, rtol=1e-3)


def test_a_corrupt_gradient_stays_corrupt():
  found = loss_scaling.gradients(_gradient(np.nan, jnp.float16), jnp.ones(4))
  assert np.isnan(found).all()


@pytest.mark.parametrize('dtype', [jnp.float16, jnp.bfloat16, jnp.float32])
def test_only_float16_is_scaled(dtype):
  assert loss_scaling.is_needed(_gradient(1.0, dtype)) == (dtype == jnp.float16)


def test_a_custom_gradient_that_clips_is_not_scaled():
  clip = jax.custom_vjp(lambda x: x)
  clip.defvjp(lambda x: (x, None), lambda _, g: (jnp.clip(g, -1, 1),))
  _, pullback = jax.vjp(
    lambda w: clip(w.astype(jnp.float16)).sum(), jnp.ones(4)
  )
  assert not loss_scaling.is_needed(lambda scale: pullback(jnp.float16(scale)))


def test_a_rematerialized_transformer_block_is_scaled():
  def block(x, w):
    x = x * jax.lax.rsqrt(jnp.mean(x**2, keepdims=True) + 1e-3)
    x = jax.nn.softmax(x @ x.T) @ x
    return jnp.clip(jax.nn.gelu(jax.nn.relu(x @ w)), -1, 1), None

  def loss(w):
    x = jnp.ones((4, 4), jnp.float16)
    x, _ = jax.lax.scan(jax.checkpoint(block), x, w.astype(jnp.float16))
    return jnp.abs(jax.nn.log_softmax(x.astype(jnp.float32))).sum()

  _, pullback = jax.vjp(loss, jnp.ones((2, 4, 4)))
  assert loss_scaling.is_needed(pullback)


@pytest.mark.integration
@pytest.mark.parametrize(
  ('runtime', 'stored', 'settings'),
  [
    ('virtual', jnp.float16, {'inner.accumulate': 2}),
    ('virtual', jnp.float32, {'preset': 'data_parallel'}),
    ('one_program', jnp.float32, {}),
    ('threads', jnp.float16, {}),
  ],
)
def test_it_learns_like_its_twin_also_after_a_resume(
  runtime, stored, settings, tmp_path
):
  def train(task, folder):
    for steps in (16,) if runtime == 'virtual' else (8, 16):
      config = any_task_test.config(islands=2, steps=steps, preset='diloco')
      config.update_from_flattened_dict(settings)
      result = diloco_jax.run(task, config, runtime, folder)
    return result.params['bias']

  twin = train(Faint(jnp.float32, jnp.float32), tmp_path / 'twin')
  found = train(Faint(stored, jnp.float16), tmp_path / 'half')
  assert np.all(twin > 0.002)
  np.testing.assert_allclose(found, twin, rtol=0.02)
