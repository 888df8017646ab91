"""The regression that most generated programs train, as a user would write it."""

import itertools

import jax
import jax.numpy as jnp
import numpy as np
import optax

from diloco_jax.data import samples

TRUTH = np.random.default_rng(0).normal(size=(8, 4)) / 8**0.5
UNTRAINED_LOSS = 1.0
ROWS = 1 << 14  # Of a declared data set.
# The momentum of each kind of normalization, after n batches.
MOMENTA = {
  'fast': lambda n: 0.9,
  'slow': lambda n: 0.999,
  'cumulative': lambda n: 1 - 1 / n,
  'warming': lambda n: jnp.minimum(0.999, (1 + n) / (10 + n)),
  'debiased': lambda n: 0.99,
  'learned': lambda n: 0.9,  # Training uses these averages too.
}


def examples(seed, count, noise=0.1):
  rng = np.random.default_rng(seed)
  z = rng.normal(size=(count, 8))
  y = z @ TRUTH + noise * rng.normal(size=(count, 4))
  return {'x': np.float32(2 * z + 1), 'y': np.float32(y)}


class Regression:
  """Two linear layers, with a normalization between them if `norm` names one."""

  def __init__(self, config):
    self.norm = config.task_args['norm']
    self.corrupt = config.task_args['corrupt']
    self.batch = config.data.batch
    self.seed = config.task_args.get('seed', 1)  # Of the training data.
    # The labels of the site `noisy` give larger gradients.
    self.skew = config.task_args.get('skew', 0.0)  # Of each island's targets.
    # The targets are in reverse order, and an iterator refills its arrays.
    self.is_awkward = config.task_args.get('awkward', False)
    self.is_half = config.task_args.get('half', False)
    self.noise = 0.5 if config.data.path == 'noisy' else 0.1

  def init(self, key):
    params = {
      'hidden': {'kernel': jnp.eye(8) / 2, 'bias': jnp.zeros(8)},
      'out': {'kernel': jnp.zeros((8, 4)), 'bias': jnp.zeros(4)},
    }
    state = {
      'mean': jnp.zeros(8),
      'var': jnp.full(8, 0.0 if self.norm == 'debiased' else 1.0),
      'count': jnp.zeros((), jnp.int32),
    }
    return params, state if self.norm else {}

  def _hidden(self, params, batch):
    return (
      batch['x'] @ params['hidden']['kernel'] + params['hidden']['bias'][None]
    )

  def _error(self, params, h, batch):
    outputs = h @ params['out']['kernel'] + params['out']['bias'][None]
    if (
      self.is_half
    ):  # The gradient passes through float16, and the value does not.
      half = (
        jnp.clip(outputs, -6e4, 6e4).astype(jnp.float16).astype(jnp.float32)
      )
      outputs = half + jax.lax.stop_gradient(outputs - half)
    return ((outputs - batch['y']) ** 2).mean()

  def loss(self, params, state, batch, key, train):
    if self.is_awkward and train:
      batch = batch | {'y': batch['y'][::-1]}
    h = self._hidden(params, batch)
    if not self.norm:
      return self._error(params, h, batch), (state, {})
    mean, var = state['mean'], state['var']
    if self.norm == 'debiased':
      share = 1 - 0.99 ** jnp.maximum(state['count'], 1)
      mean, var = mean / share, var / share
    if train:
      count = state['count'] + 1
      m = MOMENTA[self.norm](count)
      own = {'mean': h.mean(0), 'var': h.var(0)}
      state = {k: m * state[k] + (1 - m) * x for k, x in own.items()}
      state['count'] = count
      if self.norm != 'learned':
        mean, var = own['mean'], own['var']
    h = (h - mean[None]) / jnp.sqrt(var[None] + 1e-5)
    return self._error(params, h, batch), (state, {})

  def losses(self, params, state):
    """Returns the held-out loss with a state, and with the exact statistics."""
    batch = examples(2, 512)
    loaded = self.loss(params, state, batch, None, False)[0]
    h = np.asarray(self._hidden(params, batch))
    if self.norm:
      with np.errstate(all='ignore'):
        h = (h - h.mean(0)) / np.sqrt(h.var(0) + 1e-5)
    return float(loaded), float(self._error(params, h, batch))

  def batches(self, split, lease):
    if split != 'train':
      return iter([examples(0, self.batch)])
    return self._training(lease)

  def _training(self, lease):
    arrays = examples(0, self.batch)
    for step in itertools.count(lease.begin // self.batch):
      batch = examples([self.seed, lease.lane, step], self.batch, self.noise)
      if self.skew:  # The offsets of two neighboring islands cancel.
        batch['y'] += np.float32(self.skew * (-1) ** lease.lane)
      bad = self.corrupt
      if bad and (bad['shard'], bad['step']) == (lease.lane, step):
        batch[bad['field']] *= float(bad['factor'])
      if self.is_awkward:
        arrays['x'][:], arrays['y'][:] = batch['x'], batch['y'][::-1]
        batch = arrays
      yield batch


class _Rows:
  def __init__(self, noise):
    self._all = examples(3, ROWS, noise)

  def __len__(self):
    return ROWS

  def __getitem__(self, index):
    return {name: x[index] for name, x in self._all.items()}


class Declared(Regression):
  """Declares its data, so the syncer knows which islands have the same."""

  def describe_data(self):
    return samples.Description(f'noise {self.noise}', ROWS)

  def _training(self, lease):
    return samples.Batches(_Rows(self.noise), self.batch, lease, self.seed - 1)


def regression(config):
  return (Declared if config.task_args['declared'] else Regression)(config)


def sgd(options):
  """Unlike Adam's and Muon's, its updates grow with the gradients."""
  rate = optax.linear_schedule(0.0, options.lr, options.warmup_steps)
  return optax.sgd(rate)
