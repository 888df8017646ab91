"""The user's code of the stored runs, and what they have in common."""

import itertools

import jax.numpy as jnp
import numpy as np
import optax

import diloco_jax
from diloco_jax.runs import assembly
from diloco_jax.training import validation

SHIFT = {0: 0.0, 1: 0.5}


class Task:
  def __init__(self, rows):
    self.rows = rows

  def init(self, key):
    return {'w': jnp.zeros(4), 'b': jnp.zeros(1)}, {}

  def loss(self, params, state, batch, key, train):
    error = batch['x'] @ params['w'] + params['b'] - batch['y']
    return jnp.mean(error**2), (state, {})

  def batch_tokens(self, batch):
    return validation.rows(batch)

  def batches(self, split, lease):
    if split != 'train':
      return iter([self._batch(99, 0, 0.0)])
    steps = itertools.count(lease.begin // self.rows)
    shift = SHIFT.get(lease.lane, 0.0)
    return (self._batch(lease.lane, k, shift * (k > 2)) for k in steps)

  def _batch(self, lane, step, shift):
    x = np.random.default_rng([lane, step]).integers(-2, 3, (self.rows, 4))
    return {'x': np.float32(x), 'y': np.float32(x @ [1, -2, 3, 0] + shift)}


def make_task(config):
  """A sweep's digest has the names of the modules that this refers to."""
  task = Task(config.island_batch)
  assembly.param_shapes(task, config.seed)
  return task


def make_method(setup):
  def update(updates, state, params=None, *, contributions, **extra):
    factor = 1 / (1 + contributions.staleness.max())
    return optax.tree.scale(-factor, updates), state + contributions.steps

  outer = optax.GradientTransformationExtraArgs(
    lambda params: jnp.zeros(setup.islands), update
  )
  return diloco_jax.methods.Method(
    optax.sgd(0.05), outer, setup.period, preset='async_diloco'
  )


# The runtime and the settings of each run.
RUNS = {
  'method': ('threads', {'method': 'stored_task:make_method'}),
  'async': (
    'threads',
    {'preset': 'async_diloco', 'launch.unequal': '1.launch.speed=0.5'},
  ),
  'parallel': ('threads', {'preset': 'data_parallel'}),
  'program': ('one_program', {'method': 'fedstale'}),
  'trace': ('virtual', {'chaos': 'trace.csv', 'method': 'fedbuff'}),
}


def get_config(settings=()):
  config = diloco_jax.config.default_config()
  config.islands, config.steps, config.data.batch = 2, 24, 8
  config.checkpoint.keep = 1
  config.metrics.tensorboard, config.metrics.status_port = False, -1
  if dict(settings).get('preset') != 'data_parallel':
    config.sync.period, config.sync.fragments = 4, 1
  config.update_from_flattened_dict(dict(settings))
  return config


def train(name, workdir=None, **more):
  runtime, settings = RUNS[name]
  config = get_config(settings | more)
  if runtime == 'threads':
    config.launch.step_floor_ms = 40.0
  return diloco_jax.run(make_task, config, runtime, workdir or name)


def sweep(*more):
  grid = {'method': ['diloco', 'stored_task:make_method', *more]}
  return diloco_jax.sweep(get_config(), 'sweep', grid=grid, task=make_task)
