# %% 1
from flax import linen, nnx
import jax
import jax.numpy as jnp
import numpy as np
import optax

import diloco_jax
from diloco_jax import algorithm as A
from diloco_jax import config as config_lib
from diloco_jax import errors, launch, tasks
from diloco_jax.data import samples, sources

np.set_printoptions(precision=3)
# %% 2
config = config_lib.default_config()
config.islands, config.steps, config.data.batch = 2, 40, 8
config.sync.fragments, config.sync.period = 2, 4
run_config: config_lib.RunConfig = config_lib.resolve(config)
# %% 3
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
    return samples.Batches(sources.Arrays(x=x[32:], y=y[32:]), 8, lease, 0)

  def inner_optimizer(self, options):
    return optax.sgd(0.1)


def mse(model, batch, train=False):
  return jnp.mean((model(batch['x'])[:, 0] - batch['y']) ** 2)


task, key = Regression(), jax.random.key(0)
# %% 4
result = diloco_jax.run(task, config, 'virtual', 'runs/first')
# %% 5
methods = {'outer_optimizer': optax.sgd(0.7), 'merge': A.weighted_mean}
diloco_jax.run(task, config, workdir='runs/mean', **methods)
config.steps = 60
resumed = diloco_jax.run(task, config, workdir='runs/mean', **methods)
assert 'recovered' in [line['kind'] for line in resumed.tape]
# %% 6
task, params = trained = diloco_jax.load('runs/first', task)
assert (params['w'] == result.params['w']).all() and trained.state == {}
# %% 7
def fine_tune(config, out):
  run = config_lib.resolve(config)
  print(*diloco_jax.show_examples(run, 1))
  diloco_jax.run(diloco_jax.make_task(run), run, 'virtual', 'runs/chat')
  print(*diloco_jax.chat('runs/chat', ['Hi'], tokens=4, temperature=0, seed=0))
  diloco_jax.export('runs/chat', out)
# %% 8
def train_island(address, token):
  gradient = jax.jit(jax.value_and_grad(task.loss, has_aux=True))
  island = diloco_jax.connect(address, task.init(key)[0], token=token)
  batches = task.batches('train', samples.Lease(island.index, 2, 0, -1))
  while not island.should_stop:
    (loss, _), grads = gradient(island.params, {}, next(batches), None, True)
    params = jax.tree.map(lambda p, g: p - 0.1 * g, island.params, grads)
    island.step(params, tokens=8, loss=loss, extra=island.extra)
    island.report(loss=jnp.mean((x @ island.params['w'] - y) ** 2))
  print(island.stop_reason, island.steps_skipped)
  print(island.global_step, island.progress)
  island.close()
  return island.params
# %% 9
def run_syncer():
  return launch.serve(run_config, 'runs/second', task)


def run_island(address):
  return launch.join(address, 'runs/second/token', task=task)
# %% 10
zeros = {'w': jnp.zeros(2)}
deltas = [{'w': jnp.array([1.0, 0.0])}, {'w': jnp.array([0.0, 1.0])}]
weights = jnp.full(2, A.token_weight(tokens=8, steps=4))
tx = A.outer_optimizer(lr=1.0, momentum=0.0)
theta, _ = A.merge(
  zeros, tx.init(zeros), deltas, weights, tx=tx, is_embedding={}
)
# %% 11
rule: A.IslandRule = A.island_rules.error_feedback(0.95)
tx = A.diloco(
  optax.sgd(0.1),
  optax.sgd(1.0),
  8,
  upload=A.topk_codec(64, 2),
  island_rule=rule,
)
# %% 12
def update(updates, state, params=None, *, contributions: A.Contributions, **_):
  return optax.tree.scale(
    -1 / (1 + contributions.staleness.max()), updates
  ), state
# %% 13
class Float16(A.TensorCodec):
  def encode(self, x):
    return (x.astype(jnp.float16),)

  def decode(self, arrays, shape):
    return arrays[0].astype(jnp.float32)


codec: A.Codec = A.custom_codec('half', Float16())
A.compile_codec([(2,)], codec)
encoded: A.Encoded = A.encode(deltas[0], codec)
received = A.from_buffers(zeros, codec, A.to_buffers(encoded))
