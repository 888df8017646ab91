"""The user's code of the stored runs, and what they have in common."""

import itertools

import jax.numpy as jnp
import numpy as np
import optax

import diloco_jax

SHIFT = {0: 0.0, 1: 0.5}


class Task:
  """A linear regression, whose labels differ between the islands."""

  def __init__(self, rows):
    self.rows = rows

  def init(self, key):
    return {'w': jnp.zeros(4), 'b': jnp.zeros(1)}, {}

  def loss(self, params, state, batch, key, train):
    error = batch['x'] @ params['w'] + params['b'] - batch['y']
    return jnp.mean(error**2), (state, {'error': jnp.abs(error).mean()})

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


class TaskWithOptimizer(Task):
  def inner_optimizer(self, options):
    return optax.adam(optax.linear_schedule(0.05, 0.01, 48))


def make_task(config):
  return Task(config.island_batch)


def make_outer(options):
  return optax.sgd(optax.linear_schedule(0.7, 0.5, 12), 0.5, nesterov=True)


# The runtime and the settings of each finished run.
FINISHED = {
  'quorum': (
    'threads',
    {'sync.pace': 'quorum', 'launch.unequal': '1.launch.speed=0.5'},
  ),
  'parallel': ('threads', {'preset': 'data_parallel'}),
  'program': ('one_program', {}),
  'muloco': ('virtual', {'method': 'decoupled_muloco'}),
}
# The settings of each run that was interrupted in virtual time.
INTERRUPTED = {
  'islands': {'outer.rule': 'stored_task:make_outer'},
  # A job saves when it publishes its model, which a milestone makes it do.
  'job': {'preset': 'data_parallel', 'checkpoint.keep_every': 32},
  # Machine a leaves before the interrupt, and returns after it.
  'trace': {'chaos': 'trace.csv', 'method': 'fedbuff'},
  'paced': {
    'method': 'decoupled_diloco',
    'launch.unequal': '1.launch.speed=0.5',
  },
}


def get_config(settings=()):
  config = diloco_jax.config.default_config()
  config.islands, config.steps, config.data.batch = 2, 24, 8
  config.inner.lr, config.inner.warmup_steps = 0.05, 2
  config.metrics.tensorboard, config.metrics.status_port = False, -1
  if dict(settings).get('preset') != 'data_parallel':
    config.sync.period, config.sync.fragments = 4, 1
  config.update_from_flattened_dict(dict(settings))
  return config


def train(name, **more):
  runtime, settings = FINISHED[name]
  config = get_config(settings | more)
  if runtime != 'virtual':
    config.checkpoint.keep = 1
  if runtime == 'threads':
    config.launch.step_floor_ms = 40.0
  return diloco_jax.run(make_task, config, runtime, name)


def simulate(name):
  """Starts one of the interrupted runs, or resumes it."""
  config = get_config(INTERRUPTED[name] | {'steps': 48})
  task = TaskWithOptimizer(8) if name == 'islands' else make_task
  return diloco_jax.run(task, config, 'virtual', name)


def sweep(workdir='sweep'):
  config = get_config({'outer.rule': 'stored_task:make_outer'})
  return diloco_jax.sweep(config, workdir, task=make_task)


def sweep_text():
  config = get_config(
    {
      'model.width': 4, 'model.depth': 1, 'model.heads': 1,
      'model.tie_embeddings': True, 'data.path': 'corpus.txt',
      'data.cache_dir': 'cache', 'data.sequence': 16, 'steps': 8,
      'metrics.eval_every_steps': 4,
    }
  )  # fmt: skip
  return diloco_jax.sweep(config, 'text_sweep')
