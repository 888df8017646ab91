# %% 1
from diloco_jax import config as config_lib

config = config_lib.default_config()
config.islands = 2
config.steps = 40
config.data.batch = 8
config.sync.fragments = 2
config.sync.period = 4
run_config = config_lib.resolve(config)
# %% 2
import diloco_jax
from diloco_jax.data import samples
from diloco_jax.data import sources
import jax
import jax.numpy as jnp
import numpy as np
import optax

x = np.random.default_rng(0).normal(size=(256, 2)).astype(np.float32)
y = x @ np.float32([1, -2])


class Regression:
  def init(self, key):
    return {'w': jnp.zeros(2), 'b': jnp.zeros(1)}, {}

  def loss(self, params, state, batch, key, train):
    prediction = batch['x'] @ params['w'] + params['b']
    return jnp.mean((prediction - batch['y']) ** 2), (state, {})

  def batches(self, split, lease):
    if split == 'test':
      return iter([{'x': x[:32], 'y': y[:32]}])
    source = sources.Arrays(x=x[32:], y=y[32:])
    return samples.Batches(source, batch=8, lease=lease, seed=0)

  def inner_optimizer(self, options):
    return optax.sgd(0.1)


result = diloco_jax.run(Regression(), config, 'virtual', workdir='runs/first')
print(result.summary['eval_loss'], result.params)
# %% 3
def median(deltas, weights):
  return jax.tree.map(lambda *d: jnp.median(jnp.stack(d), axis=0), *deltas)


methods = {'outer_optimizer': optax.sgd(0.7, momentum=0.5), 'merge': median}
diloco_jax.run(Regression(), config, workdir='runs/median', **methods)
# %% 4
longer = config.copy_and_resolve_references()
longer.steps = 60
resumed = diloco_jax.run(Regression(), longer, workdir='runs/median', **methods)
# %% 5
task, params = diloco_jax.load('runs/first', Regression())
# %% 6
def train_island(address, token):
  params, _ = task.init(jax.random.key(0))
  gradient = jax.jit(jax.value_and_grad(task.loss, has_aux=True))
  island = diloco_jax.connect(address, params, token=token)
  rng = np.random.default_rng(island.index)
  while not island.should_stop:
    rows = rng.integers(32, 256, size=8)
    batch = {'x': x[rows], 'y': y[rows]}
    (loss, _), grads = gradient(island.params, {}, batch, None, True)
    params = jax.tree.map(lambda p, g: p - 0.1 * g, island.params, grads)
    island.step(params, tokens=len(rows), loss=loss)
  island.close()
  return island.params
# %% 7
import pathlib

from diloco_jax import launch


def run_syncer():
  return launch.serve(run_config, pathlib.Path('runs/second'), task=task)


def run_island(address):
  return launch.join(address, pathlib.Path('runs/second/token'), task=task)
# %% 8
from diloco_jax import algorithm

theta = {'w': jnp.zeros(2)}
deltas = [{'w': jnp.array([1.0, 0.0])}, {'w': jnp.array([0.0, 1.0])}]
delta = algorithm.radial_directional_mean(deltas, weights=[1.0, 1.0])

tx = algorithm.outer_optimizer(lr=1.0, momentum=0.0)
updates, _ = tx.update(delta, tx.init(theta))
theta = optax.apply_updates(theta, updates)  # About [-0.707, -0.707].
