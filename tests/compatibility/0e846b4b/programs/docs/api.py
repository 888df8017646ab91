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
>>> invalid = config_lib.default_config()
>>> invalid.steps = -1
>>> try:
...   config_lib.resolve(invalid)
... except errors.UserError as error:
...   print(error.problems[0].where)
steps
# %% 4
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
# %% 5
>>> batch = next(task.batches('train', samples.Lease(0, 2, 0, -1)))
>>> for adapter in (
...   tasks.NnxTask(lambda rngs: nnx.Linear(2, 1, rngs=rngs), mse, task.batches),
...   tasks.LinenTask(linen.Dense(1), mse, task.batches),
... ):
...   print(adapter.module(*adapter.init(key))(batch['x']).shape)
(8, 1)
(8, 1)
>>> samples.describe(sources.Arrays(x=x, y=y)).rows
256
>>> next(
...   samples.Clients([x[:9], x[9:]], 8, samples.Lease(0, 2, 0, -1), 0, steps=4)
... ).shape
(8, 2)
# %% 6
result = diloco_jax.run(task, config, 'virtual', 'runs/first')
# %% 7
>>> print(result.params['w'].round(1), result.islands_mean['w'].round(1))
[ 1. -2.] [ 1. -2.]
>>> result.summary['status'], 'island_0' in result.history
('ok', True)
# %% 8
methods = {'outer_optimizer': optax.sgd(0.7), 'merge': A.weighted_mean}
diloco_jax.run(task, config, workdir='runs/mean', **methods)
config.steps = 60
resumed = diloco_jax.run(task, config, workdir='runs/mean', **methods)
assert 'recovered' in [line['kind'] for line in resumed.tape]
# %% 9
task, params = trained = diloco_jax.load('runs/first', task)
assert (params['w'] == result.params['w']).all() and trained.state == {}
# %% 10
>>> rows = diloco_jax.sweep(
...   config, 'runs/sweep', grid={'outer.lr': [0.7]}, task=task
... )
0 of 1 runs are finished...
>>> [(row['arm'], row['status']) for row in rows]
[('data parallelism', 'ok'), ('outer.lr=0.7', 'ok')]
# %% 11
arms = {'DiLoCo': {'method': 'diloco'}}
diloco_jax.tune(config, 'runs/tuned', arms=arms, trials=1, seeds=[1], task=task)
# %% 12
def fine_tune(config, out):
  run = config_lib.resolve(config)
  print(*diloco_jax.show_examples(run, 1))
  diloco_jax.run(diloco_jax.make_task(run), run, 'virtual', 'runs/chat')
  print(*diloco_jax.chat('runs/chat', ['Hi'], tokens=4, temperature=0, seed=0))
  diloco_jax.export('runs/chat', out)
# %% 13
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
# %% 14
def run_syncer():
  return launch.serve(run_config, 'runs/second', task)


def run_island(address):
  return launch.join(address, 'runs/second/token', task=task)
# %% 15
>>> method = A.diloco(optax.sgd(1.0), optax.sgd(1.0), period=1)
>>> two_islands = jnp.zeros(2)
>>> before: A.DilocoState = method.init(two_islands)
>>> print(
...   method.update(jnp.array([1.0, 3.0]), before, two_islands)[1].global_params
... )
-2.0
# %% 16
>>> tree = {'layer': {'w': jnp.zeros(2)}, 'b': jnp.zeros(1)}
>>> A.leaf_names(tree), A.fragments_max(tree)
(('b', 'layer/w'), 2)
>>> parts: A.Partition = A.partition(tree, 2)
>>> fragment = parts.take(tree, 0)
>>> print(parts.put(tree, 0, {'layer/w': jnp.ones(2)})['layer']['w'])
[1. 1.]
>>> A.tree_digest(fragment) == A.tree_digest({'layer/w': np.zeros(2, np.float32)})
True
# %% 17
zeros = {'w': jnp.zeros(2)}
deltas = [{'w': jnp.array([1.0, 0.0])}, {'w': jnp.array([0.0, 1.0])}]
weights = jnp.full(2, A.token_weight(tokens=8, steps=4))
tx = A.outer_optimizer(lr=1.0, momentum=0.0)
theta, _ = A.merge(
  zeros, tx.init(zeros), deltas, weights, tx=tx, is_embedding={}
)
# %% 18
>>> print(A.radial_directional_mean(deltas, weights)['w'], theta['w'])
[0.707 0.707] [-0.707 -0.707]
>>> rule: A.MergeFn = A.weighted_mean
>>> tx = A.from_options(A.OuterOptions(lr=0.5, momentum=0.0), islands=2)
>>> step = A.make_merge(tx, {}, rule)
>>> print(step({'w': jnp.ones(2)}, tx.init(zeros), deltas, weights)[0]['w'])
[0.75 0.75]
>>> tx = A.counted(optax.sgd(optax.linear_schedule(1.0, 0.5, 10)))
>>> state = A.caught_up(tx, tx.init(zeros), zeros, merges=10)
>>> print(tx.update(deltas[0], state, zeros)[0]['w'][0])
-0.5
# %% 19
>>> anchor, local, merged = ({'w': jnp.array([v])} for v in (0.0, 1.0, 3.0))
>>> print(
...   A.adopt_overwrite(local, merged)['w'], A.adopt_blend(local, merged, 0.5)['w']
... )
[3.] [2.]
>>> print(
...   A.adopt_rebase(local, merged, anchor)['w'],
...   A.rebase_shift(merged, anchor)['w'],
... )
[4.] [3.]
# %% 20
rule: A.IslandRule = A.island_rules.error_feedback(0.95)
tx = A.diloco(
  optax.sgd(0.1),
  optax.sgd(1.0),
  8,
  upload=A.topk_codec(64, 2),
  island_rule=rule,
)
# %% 21
def update(updates, state, params=None, *, contributions: A.Contributions, **_):
  return optax.tree.scale(
    -1 / (1 + contributions.staleness.max()), updates
  ), state
# %% 22
class Float16(A.TensorCodec):
  def encode(self, x):
    return (x.astype(jnp.float16),)

  def decode(self, arrays, shape):
    return arrays[0].astype(jnp.float32)


codec: A.Codec = A.custom_codec('half', Float16())
A.compile_codec([(2,)], codec)
encoded: A.Encoded = A.encode(deltas[0], codec)
received = A.from_buffers(zeros, codec, A.to_buffers(encoded))
# %% 23
>>> A.codec_name(codec), A.quantizes('bf16'), A.encoded_spec(zeros, codec)
('half', False, (((2,), dtype('float16')),))
>>> print(A.decode(encoded)['w'], A.decode_received(received)['w'])
[1. 0.] [1. 0.]
>>> print(A.stepped(deltas[1], received)['w'])
[1. 1.]
# %% 24
>>> A.describe({'conv': {'weight': np.ones((8, 4, 3, 3))}})
{'conv/weight': Tensor(axes='oiii', role='hidden')}
