# %% 1
from diloco_jax import config as config_lib


def get_config():
  config = config_lib.default_config()
  config.task = 'mine:make_task'
  config.task_args = {'features': 4, 'noise': {'scale': 0.1}}
  config.inner.optimizer = 'mine:inner_optimizer'
  config.outer.rule = 'mine:outer_optimizer'
  config.sync.merge = 'mine:clipped_mean'
  config.sync.upload = 'mine:Float16'
  config.sync.island_rule = 'mine:island_rule'
  return config
# %% 2
import optax


def inner_optimizer(options):
  schedule = optax.cosine_decay_schedule(options.lr, options.total_steps)
  return optax.chain(optax.clip_by_global_norm(1.0), optax.lion(schedule))
# %% 3
def outer_optimizer(options):
  schedule = optax.linear_schedule(options.lr, 0.1, options.total_merges)
  return optax.sgd(schedule, options.momentum, nesterov=True)
# %% 4
import jax
import jax.numpy as jnp


def clipped_mean(deltas, weights):
  norms = jnp.stack([optax.tree.norm(x) for x in deltas])
  shares = weights / jnp.maximum(1, norms) / weights.sum()
  return jax.tree.map(lambda *x: jnp.stack(x, -1) @ shares, *deltas)
# %% 5
from diloco_jax import algorithm


def island_rule(config):
  return algorithm.island_rules.error_feedback(0.9, config.sync.adopt)
# %% 6
def own_experts(path, island, islands):
  return slice(island, None, islands) if '/experts/up' in path else True
# %% 7
class Float16:
  def encode(self, x):
    return (x.astype(jnp.float16),)

  def decode(self, arrays, shape):
    return arrays[0].astype(jnp.float32)
# %% 8
class StochasticInt8:
  def init(self, shape):
    return ()  # Any pytree of arrays.

  def encode(self, x, state, key):
    scale = jnp.maximum(jnp.max(jnp.abs(x)) / 126, 1e-30)
    codes = jnp.floor(x / scale + jax.random.uniform(key, x.shape))
    return (codes.astype(jnp.int8), scale), state

  def decode(self, arrays, shape):
    return arrays[0] * arrays[1]
