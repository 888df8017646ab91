"""A small regression with noise in its loss, and ways to run it."""

import itertools

import jax
import jax.numpy as jnp
import numpy as np

import diloco_jax

ROWS = 8
_TRUTH = np.random.default_rng(9).normal(size=8)


def batch_of(*seed, rows=ROWS):
  x = np.random.default_rng(seed).normal(size=(rows, 8))
  return {'x': np.float32(x), 'y': np.float32(np.sin(x @ _TRUTH / 3))}


class Task:
  def __init__(self, config=None):
    pass

  def init(self, key):
    return {'w': jax.random.normal(key, (8, 4)) / 3, 'v': jnp.zeros(4)}, {}

  def loss(self, params, state, batch, key, train):
    noise = 0.1 * train * jax.random.normal(key, batch['x'].shape)
    error = (
      jnp.tanh((batch['x'] + noise) @ params['w']) @ params['v'] - batch['y']
    )
    return jnp.mean(error**2), (state, {'mae': jnp.abs(error).mean()})

  def batches(self, split, lease):
    if split != 'train':
      return iter([batch_of(99, rows=64)])
    return (
      batch_of(lease.lane, k) for k in itertools.count(lease.begin // ROWS)
    )


def config_of(settings, faults=(), folder=None):
  config = diloco_jax.config.default_config()
  config.metrics.tensorboard = False
  config.inner.lr, config.inner.warmup_steps = 0.02, 5
  config.mesh.data = 1
  config.update_from_flattened_dict(settings)
  if faults:
    (folder / 'faults.py').write_text(
      'from diloco_jax.chaos.plan import Fault\n'
      'from diloco_jax.chaos.real import RunPlan\n'
      f'get_plan = lambda islands, seed: RunPlan({tuple(faults)!r})\n'
    )
    config.chaos = str(folder / 'faults.py')
  return config


def train(settings, faults=(), folder=None, **objects):
  return diloco_jax.run(
    Task(), config_of(settings, faults, folder), 'virtual', **objects
  )


def assert_same(one, other):
  jax.tree.map(np.testing.assert_array_equal, one, other)
