"""A task whose healthy data and updates look like outliers. No batch is corrupt.

Its `task_args` are:

  inputs    The kind of its last column; see `examples`.
  rate      The share of rows that are rare.
  amount    The typical size of a rare value.
  momentum  That of a batch normalization of the inputs, or 0 for none.
  change    What differs in the early steps: '', 'frozen' (it never changes),
            'unfreezing', 'loss' or 'learning rate'.
  factor    Of the early loss or learning rate, relative to the later one.
  at        The first later step, or 'resume'.
  optimizer 'adamw', 'sgd' or 'momentum' of Optax, or '' for the configured one.
"""

import itertools

import jax
import jax.numpy as jnp
import numpy as np
import optax

from tests.generated import tasks

FIRST_STEPS = 96  # A run that is longer has been resumed, if `at` is 'resume'.
_OPTIMIZERS = {
  'adamw': lambda: optax.adamw(0.03, b2=0.95),
  'sgd': lambda: optax.chain(optax.add_decayed_weights(1e-6), optax.sgd(0.1)),
  'momentum': lambda: optax.sgd(0.02, 0.9),
}


def examples(args, seed, count):
  rng = np.random.default_rng(seed)
  x = rng.normal(size=(count, 8))
  is_rare = rng.random(count) < args['rate']
  tail = rng.lognormal(0.0, 2.0, count)
  # A column, and its effect on the targets.
  column, effect = {
    'gaussian': (np.log(tail) / 2, np.zeros(count)),
    'sparse': (args['amount'] * is_rare, is_rare),
    'heavy tail': (tail, np.log1p(tail) / 10),
    'rare class': (is_rare, 4 * is_rare),
  }[args['inputs']]
  y = x @ tasks.TRUTH + effect[:, None] + 0.3 * rng.normal(size=(count, 4))
  return {'x': np.float32(np.c_[x, column]), 'y': np.float32(y)}


class Unusual:
  """A linear backbone and a linear head."""

  def __init__(self, config):
    self.args = dict(config.task_args)
    self.batch = config.data.batch
    self.change = self.args['change']
    self.at = self.args['at']
    if self.at == 'resume':
      self.at = 0 if config.steps > FIRST_STEPS else 10 * FIRST_STEPS
    if self.args['optimizer']:
      self.inner_optimizer = self._optimizer

  def _early(self, change):
    return self.args['factor'] if self.change == change else 1.0

  def _optimizer(self, options):
    def schedule(step):
      return jnp.where(step < self.at, self._early('learning rate'), 1.0)

    own = _OPTIMIZERS[self.args['optimizer']]()
    return optax.chain(own, optax.scale_by_schedule(schedule))

  def is_frozen(self, path):
    return self.change == 'frozen' and path == 'head/kernel'

  def init(self, key):
    pretrained = 0.02 * np.random.default_rng(1).normal(size=(9, 4))
    params = {
      'backbone': {'kernel': jnp.float32(pretrained), 'bias': jnp.zeros(4)},
      'head': {'kernel': jnp.eye(4), 'bias': jnp.zeros(4)},
    }
    state = {'mean': jnp.zeros(9), 'var': jnp.ones(9)}
    return params, state if self.args['momentum'] else {}

  def loss(self, params, state, batch, key, train):
    x = batch['x']
    if m := self.args['momentum']:
      used = state
      if train:
        used = {'mean': x.mean(0), 'var': x.var(0)}
        state = {k: m * state[k] + (1 - m) * used[k] for k in state}
      x = (x - used['mean'][None]) / jnp.sqrt(used['var'][None] + 1e-5)
    h = x @ params['backbone']['kernel'] + params['backbone']['bias'][None]
    if train:
      h = jnp.where(batch['is_frozen'][0], jax.lax.stop_gradient(h), h)
    outputs = h @ params['head']['kernel'] + params['head']['bias'][None]
    error = ((outputs - batch['y']) ** 2).mean()
    return batch['scale'][0] * error if train else error, (state, {})

  def losses(self, params, state):
    """Returns the held-out loss with a state, and with each batch's statistics."""
    held_out = examples(self.args, 2, 512 * self.batch)
    x = held_out['x'].reshape(512, self.batch, -1)
    if state:
      x = (x - x.mean(1)[:, None]) / np.sqrt(x.var(1)[:, None] + 1e-5)
    normalized = held_out | {'x': x.reshape(held_out['x'].shape)}
    _, neutral = self.init(None)
    loaded, _ = self.loss(params, state, held_out, None, False)
    trained, _ = self.loss(params, neutral, normalized, None, False)
    return float(loaded), float(trained)

  def batches(self, split, lease):
    if split != 'train':
      return iter([examples(self.args, 0, self.batch)])
    return self._training(lease)

  def _training(self, lease):
    for step in itertools.count(lease.begin // self.batch):
      seed = [self.args['seed'], lease.lane, step]
      is_early = step < self.at
      is_frozen = is_early and self.change == 'unfreezing'
      scale = self._early('loss') if is_early else 1.0
      yield examples(self.args, seed, self.batch) | {
        'is_frozen': np.full(self.batch, is_frozen),
        'scale': np.full(self.batch, scale, np.float32),
      }


def task(config):
  return Unusual(config)
