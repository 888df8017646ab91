"""Rules, a callback and a task, as a researcher would write them."""

import itertools

import jax
import jax.numpy as jnp
import numpy as np
import optax

import diloco_jax
from diloco_jax import algorithm

each = jax.tree.map
TRUTH = np.random.default_rng(0).normal(size=(64, 32)) / 8


def copy_of_built_in(config):
  """Is written from the documented equations, without the library's rules."""
  alpha = config.sync.alpha if config.sync.adopt == 'blend' else 0.0

  def receive(local, merge, state):
    if config.sync.adopt == 'rebase':
      parts = local, merge.new, merge.anchor, merge.sent
      return each(lambda x, n, a, s: x + (n - a + s), *parts), state
    return each(
      lambda x, n: alpha * x + (1 - alpha) * n, local, merge.new
    ), state

  return algorithm.IslandRule(receive=receive)


def error_feedback(config):
  def send(delta, error, island=0, islands=1):
    decay = jnp.where((island >= 0) & (island < islands), 0.5, jnp.nan)
    return each(lambda d, e: d + decay * e, delta, error)

  def receive(local, merge, error):
    unsent = optax.tree.sub(send(merge.delta, error), merge.sent)
    local, _ = copy_of_built_in(config).receive(
      local, merge._replace(sent=merge.delta), ()
    )
    return local, optax.tree.where(merge.included, unsent, error)

  return algorithm.IslandRule(optax.tree.zeros_like, send, receive)


def everything(path, island, islands):
  """An upload filter that must change no result."""
  return True


def own_rows(path, island, islands):
  return slice(island, None, islands)


def stateful(config=None):
  """Sends a random share of what it owes. Its state has every kind of leaf."""

  def init(params):
    owed = optax.tree.zeros_like(params)
    return {
      'owed': owed,
      'key': jax.random.key(0),
      'count': 0,
      'least': jnp.inf,
    }

  def send(delta, state):
    share = jax.random.uniform(state['key'], minval=0.5) + 0.1 / (
      1 + state['count']
    )
    return each(lambda d, e: share * (d + e), delta, state['owed'])

  def receive(local, merge, state):
    state['owed'] = each(
      lambda e, d, s: e + d - s, state['owed'], merge.delta, merge.sent
    )
    state['key'] = jax.random.fold_in(state['key'], state['count'])
    state['count'] += merge.included
    parts = local, merge.new, merge.anchor, merge.delta
    return each(lambda x, n, a, d: x + n - a + d, *parts), state

  return algorithm.IslandRule(init, send, receive)


class Halving:
  """A codec whose state counts its messages, and which halves every second one."""

  def init(self, shape):
    return jnp.int32(0)

  def encode(self, x, count, key):
    return (x / (1 + count % 2),), count + 1

  def decode(self, arrays, shape):
    return arrays[0]


class Vandal:
  """A callback that overwrites everything that it gets."""

  def __init__(self, config=None):
    self.merges = []
    self.models = {}

  def on_merge(self, merge):
    self.merges.append(each(np.copy, merge))
    for x in jax.tree.leaves((merge.deltas, merge.params, merge.weights)):
      x.fill(np.nan)
    return {'islands': len(merge.islands)}

  def on_evaluation(self, step, params, state):
    self.models[step] = each(np.copy, params)
    for x in jax.tree.leaves((params, state)):
      x.fill(0)
    return {'step': step, 'loss': -1}


def examples(seed, count):
  rng = np.random.default_rng(seed)
  x = rng.normal(size=(count, 64))
  return {
    'x': np.float32(x),
    'y': np.float32(x @ TRUTH + rng.normal(size=(count, 32))),
  }


class Task:
  """A regression whose stack of matrices is sliced if there are four fragments."""

  def __init__(self, config):
    self._batch = config.data.batch

  def init(self, key):
    return {'w': jnp.zeros((4, 16, 32)), 'b': jnp.zeros(32)}, {}

  def sharding_rules(self):
    return {'w': (None, 'fsdp', None)}

  def loss(self, params, state, batch, key, train):
    outputs = batch['x'] @ params['w'].reshape(64, 32) + params['b'][None]
    return ((outputs - batch['y']) ** 2).mean(), (state, {})

  def batches(self, split, lease):
    if split != 'train':
      return iter([examples(k, self._batch) for k in range(16)])
    steps = itertools.count(lease.begin // self._batch)
    return (examples([1, lease.lane, k], self._batch) for k in steps)


def sgd(options):
  return optax.sgd(0.5)


def get_config(settings=()):
  config = diloco_jax.config.default_config()
  config.update_from_flattened_dict({
    'task': 'tests.own_methods.parts:Task', 'inner.optimizer': 'tests.own_methods.parts:sgd',
    'preset': 'streaming_diloco', 'islands': 2, 'steps': 24, 'data.batch': 32,
    'sync.period': 4, 'sync.fragments': 2, 'sync.overlap': 1, 'sync.adopt': 'rebase',
    'outer.lr': 1.0, 'outer.momentum': 0.0, 'metrics.eval_every_s': 0.0,
    'metrics.tensorboard': False, 'metrics.status_port': -1, **dict(settings),
  })  # fmt: skip
  return config


def run(runtime, settings=(), workdir=None, **objects):
  config = get_config(settings)
  return diloco_jax.run(Task(config), config, runtime, workdir, **objects)


def assert_close(one, other, tolerance):
  each(
    lambda x, y: np.testing.assert_allclose(x, y, rtol=0, atol=tolerance),
    one,
    other,
  )
