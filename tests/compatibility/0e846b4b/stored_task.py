"""The user's code of the stored runs, and the calls that start or resume them."""

import itertools

import jax.numpy as jnp
import numpy as np

import diloco_jax

SHIFT = {0: 0.0, 1: 0.5}


class Task:
  """A linear regression, whose labels differ between the islands."""

  def __init__(self, rows):
    self.rows = rows

  def init(self, key):
    return {'w': jnp.full(4, 0.25), 'b': jnp.ones(1)}, {}

  def loss(self, params, state, batch, key, train):
    error = batch['x'] @ params['w'] + params['b'] - batch['y']
    return jnp.mean(error**2), (state, {})

  def batch_tokens(self, batch):
    return len(batch['y'])

  def batches(self, split, lease):
    if split != 'train':
      return iter([self._batch(99, 0, 0.0)])
    steps = itertools.count(lease.begin // self.rows)
    shift = SHIFT.get(lease.lane, 0.0)
    return (self._batch(lease.lane, k, shift) for k in steps)

  def _batch(self, lane, step, shift):
    x = np.random.default_rng([lane, step]).integers(-2, 3, (self.rows, 4))
    return {'x': np.float32(x), 'y': np.float32(x @ [1, -2, 3, 0] + shift)}


def make_task(config):
  return Task(config.island_batch)


def own_weights(path, island, islands):
  """Each island uploads its share of the weights, and the bias."""
  return slice(island, None, islands) if path == 'w' else True


_FILTER = {'sync.upload_filter': 'stored_task:own_weights'}
# The runtime and the settings of each run.
INTERRUPTED = {
  'threads': ('threads', _FILTER),
  # A job saves when it publishes its model, which a milestone makes it do.
  'job': ('virtual', {'preset': 'data_parallel', 'checkpoint.keep_every': 16}),
  'program': ('one_program', _FILTER),
}
FINISHED = {
  'virtual': ('virtual', _FILTER | {'checkpoint.code_version': 'first'}),
  # Its first stage had three islands and 24 steps.
  'stages': ('threads', {}),
}


def get_config(settings=()):
  config = diloco_jax.config.default_config()
  config.islands, config.steps, config.data.batch = 2, 24, 8
  config.inner.lr, config.inner.warmup_steps = 0.05, 2
  config.metrics.tensorboard, config.metrics.status_port = False, -1
  if dict(settings).get('preset') != 'data_parallel':
    config.sync.period, config.sync.fragments = 4, 1
    config.outer.momentum = 0.5
  config.update_from_flattened_dict(dict(settings))
  return config


def train(name, **more):
  runtime, settings = (INTERRUPTED | FINISHED)[name]
  config = get_config(settings | {'steps': 48} | more)
  if runtime == 'threads':
    config.launch.step_floor_ms = 100.0
  return diloco_jax.run(make_task, config, runtime, name)


def sweep():
  grid = {'sync.upload_filter': ['', 'stored_task:own_weights']}
  return diloco_jax.sweep(get_config(), 'sweep', grid=grid, task=make_task)


def tune():
  arms = {'diloco': {'method': 'diloco'}}
  config = diloco_jax.config.default_config()
  config.islands, config.steps, config.data.batch = 2, 24, 8
  config.sync.period = 4
  config.metrics.tensorboard, config.metrics.status_port = False, -1
  return diloco_jax.tune(
    config, 'tune', arms=arms, trials=5, seeds=[1], task=make_task
  )
