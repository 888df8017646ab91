"""Legal tasks as users write them. Each breaks an assumption that is easy to make.

Every class is a task factory. Each client has its own offset of the targets.
"""

import collections
import itertools

import grain
import jax
import jax.numpy as jnp
import numpy as np
import optax

from diloco_jax.data import samples
from diloco_jax.data import sources

TRUTH = np.float32([1, -2, 3, 0.5])
HELD_OUT = 99  # The data shard of the held-out rows.


def examples(shard, number, rows):
  x = np.random.default_rng([shard, number]).normal(size=(rows, 4))
  return {'x': np.float32(x), 'y': np.float32(x @ TRUTH + shard % 3)}


class Plain:
  """A regression whose rows are independent.

  Attributes:
    baseline: What a step of data parallelism equals. It is the mean of the
      'workers' losses by tokens, or the loss of their 'joined' batches.
    warning: A part of the only warning that its islands get.
    settings: Those that differ from the table's.
  """

  baseline = 'workers'
  warning = ''
  settings = ()

  def __init__(self, config):
    self.rows = config.data.batch

  def init(self, key):
    return {'w': jnp.full(4, 0.1), 'b': jnp.zeros(())}, {}

  def inner_optimizer(self, options):
    return optax.sgd(0.05)

  def predict(self, params, batch):
    return batch['x'] @ params['w'] + params['b']

  def error(self, params, batch):
    return jnp.mean((self.predict(params, batch) - batch['y']) ** 2)

  def loss(self, params, state, batch, key, train):
    return self.error(params, batch), (state, {})

  def batch(self, shard, number):
    return examples(shard, number, self.rows)

  def training(self, lease):
    numbers = itertools.count(lease.begin // self.rows)
    return (self.batch(lease.lane, k) for k in numbers)

  def held_out(self):
    return (self.batch(HELD_OUT, k) for k in range(2))

  def batches(self, split, lease):
    return self.training(lease) if split == 'train' else self.held_out()

  def evaluated_state(self, params, states, batches):
    """Returns the right state, given the islands' states and first batches."""
    return states[0]


class PairedHalves(Plain):
  """The first half of a batch is preferred to the second."""

  def batch(self, shard, number):
    x = super().batch(shard, number)['x'].reshape(2, -1, 4)
    is_ordered = (x[0] - x[1]) @ TRUTH > 0
    return {'x': np.where(is_ordered[:, None], x, x[::-1]).reshape(-1, 4)}

  def pair_losses(self, params, batch):
    chosen, rejected = jnp.split(self.predict(params, batch), 2)
    return jax.nn.softplus(rejected - chosen)

  def error(self, params, batch):
    return self.pair_losses(params, batch).mean()


class Graph(Plain):
  """Each node's target belongs to the node that its edge points to."""

  def batch(self, shard, number):
    made = super().batch(shard, number)
    edges = np.random.default_rng([number, shard]).permutation(self.rows)
    return {'x': made['x'], 'y': made['y'][edges], 'edges': np.int32(edges)}

  def predict(self, params, batch):
    return super().predict(params, batch)[batch['edges']]


class UnequalGraphs(Graph):
  settings = (('launch.unequal', '1.data.batch=16'),)


class AccumulatedPairs(PairedHalves):
  """Every other row forms a microbatch, which keeps the pairs."""

  settings = (('inner.accumulate', 2),)


class PaddedPairs(PairedHalves):
  """A client sometimes has only padding, and tokens are counted on the host."""

  def batch(self, shard, number):
    pairs = np.arange(self.rows) % (self.rows // 2)
    count = [3, number % 2 * 4][shard % 2 * (shard != HELD_OUT)]
    return super().batch(shard, number) | {'mask': np.float32(pairs < count)}

  def batch_tokens(self, batch):
    return int(np.count_nonzero(batch['mask']))

  def error(self, params, batch):
    mask, _ = jnp.split(batch['mask'], 2)
    return (self.pair_losses(params, batch) * mask).sum() / mask.sum()


class CallbackInPairs(PairedHalves):
  """This callback cannot be vectorized."""

  def predict(self, params, batch):
    shape = jax.ShapeDtypeStruct(batch['x'].shape, jnp.float32)
    x = jax.pure_callback(np.tanh, shape, batch['x'])
    return super().predict(params, {'x': x})


class Summed(Plain):
  def error(self, params, batch):
    return super().error(params, batch) * len(batch['x']) / 16


class JoinedSum(Summed):
  baseline = 'joined'
  joins_batches = True


class WeakPairs(PairedHalves):
  """A regression with a far larger gradient hides its pairs."""

  def error(self, params, batch):
    return 0.01 * super().error(params, batch) + (params['b'] - 30) ** 2


class NodesAndEdges(Plain):
  """Its arrays have different lengths, which differ between the islands."""

  settings = (('launch.unequal', '1.data.batch=16'),)

  def batch(self, shard, number):
    rng = np.random.default_rng([number, shard])
    edges = np.int32(rng.integers(self.rows, size=self.rows + 4))
    return super().batch(shard, number) | {'z': edges}

  def error(self, params, batch):
    return jnp.mean((self.predict(params, batch) - batch['y'])[batch['z']] ** 2)


class CommonStart(Plain):
  """All clients begin with the same four batches."""

  def batch(self, shard, number):
    return super().batch(shard if number >= 4 else 0, number)


class _Tensor:
  def __init__(self, array):
    self._array = array

  def __array__(self, dtype=None, copy=None):
    return self._array


class Foreign(Plain):
  """Its batches are mappings of another library's tensors, and of lists."""

  def batch(self, shard, number):
    made = super().batch(shard, number)
    return collections.UserDict(x=_Tensor(made['x']), y=made['y'].tolist())


class OneStream(Plain):
  """It ignores `lease.lane`, and declares that."""

  repeats_batches = True

  def training(self, lease):
    return super().training(lease._replace(lane=0))


class TwoClients(Plain):
  """It has no data for a third index."""

  def training(self, lease):
    return super().training(lease._replace(lane=[0, 1][lease.lane]))


class Finite(Plain):
  """Its batches end with the run."""

  def training(self, lease):
    return list(itertools.islice(super().training(lease), 16))


class RowState(Plain):
  """Each row carries a state from one batch to the next."""

  baseline = 'joined'

  def init(self, key):
    return super().init(key)[0], {'last': jnp.zeros(self.rows)}

  def loss(self, params, state, batch, key, train):
    target = batch['y'] + 0.1 * train * state['last'] + 0 * state['last']
    error = self.error(params, batch | {'y': target})
    return error, ({'last': batch['y']} if train else state, {})


class Refilling(Plain):
  """All its iterators fill the same arrays."""

  def __init__(self, config):
    super().__init__(config)
    self.arrays = examples(0, 0, self.rows)

  def batch(self, shard, number):
    for name, x in super().batch(shard, number).items():
      self.arrays[name][:] = x
    return self.arrays


class OwnMesh(Plain):
  def predict(self, params, batch):
    mesh = jax.sharding.Mesh(np.array(jax.devices()), ('rows',))
    where = jax.NamedSharding(mesh, jax.P('rows'))
    x = jax.lax.with_sharding_constraint(batch['x'], where)
    return super().predict(params, {'x': x})


class TypedKeys(Plain):
  """The optimizer's state and the model state each hold a typed key."""

  def init(self, key):
    return super().init(key)[0], {'key': jax.random.key(3)}

  def inner_optimizer(self, options):
    return optax.chain(optax.add_noise(1e-14, 0.5, key=0), optax.sgd(0.05))


class JittedOptimizer(Plain):
  def inner_optimizer(self, options):
    tx = optax.sgd(0.05, momentum=0.5)
    return optax.GradientTransformation(jax.jit(tx.init), jax.jit(tx.update))


class ShortHeldOut(Plain):
  """No number of devices divides its held-out batches, and a metric is `loss`."""

  def held_out(self):
    return (examples(HELD_OUT, k, rows) for k, rows in enumerate([10, 10, 3]))

  def loss(self, params, state, batch, key, train):
    error = self.error(params, batch)
    return error + 1, (state, {'loss': error})


class AveragedWeights(Plain):
  """It is evaluated with an average of its weights, and also counts its steps."""

  def init(self, key):
    params, _ = super().init(key)
    return params, {'average': params, 'steps': jnp.zeros((), jnp.int32)}

  def loss(self, params, state, batch, key, train):
    if not train:
      return self.error(state['average'], batch), (state, {})
    average = optax.incremental_update(params, state['average'], 0.1)
    state = {'average': average, 'steps': state['steps'] + 1}
    return self.error(params, batch), (state, {})


class Normalized(Plain):
  """Its clients' inputs have different means, which a running average removes."""

  def init(self, key):
    return super().init(key)[0], {'mean': jnp.zeros(4)}

  def batch(self, shard, number):
    made = examples(shard, number, self.rows)
    made['x'] -= made['x'].mean(0)  # This makes the right estimate exact.
    made['y'] = made['x'] @ TRUTH
    return made | {'x': made['x'] + np.float32({0: 1, 1: 3}.get(shard, 2))}

  def loss(self, params, state, batch, key, train):
    mean = batch['x'].mean(0) if train else state['mean']
    error = self.error(params, batch | {'x': batch['x'] - mean[None]})
    return error, ({'mean': 0.8 * state['mean'] + 0.2 * mean}, {})

  def evaluated_state(self, params, states, batches):
    return {'mean': np.mean([x['x'].mean(0) for x in batches], 0)}


class OwnSources(Plain):
  """Each client has its own `samples.Batches`, and nothing is declared."""

  def training(self, lease):
    source = sources.Arrays(**examples(lease.lane, 0, 40))
    return samples.Batches(source, self.rows, lease, 0)


class Collated(Plain):
  """Its rows are tuples with a string and with features of unequal length."""

  def training(self, lease):
    made = examples(0, 0, 64)
    rows = [
      (f'row {k}', x[: 2 + k % 3], y)
      for k, (x, y) in enumerate(zip(made['x'], made['y'], strict=True))
    ]
    return samples.Batches(rows, self.rows, lease, 0, self.collate)

  def collate(self, rows):
    x = [np.pad(x, (0, 4 - len(x))) for _, x, _ in rows]
    return {'x': np.stack(x), 'y': np.float32([y for *_, y in rows])}


class Augmented(Plain):
  """A Grain data set adds noise to the targets."""

  def training(self, lease):
    source = grain.MapDataset.source(sources.Arrays(**examples(0, 0, 24)))
    noisy = source.random_map(
      lambda row, rng: row | {'y': np.float32(row['y'] + rng.normal())}, seed=1
    )
    return samples.Batches(noisy, self.rows, lease, 0)


class SampledClients(Plain):
  """Each island draws one of twenty clients for every three batches."""

  def training(self, lease):
    clients = [sources.Arrays(**examples(k, 0, 3 + k)) for k in range(20)]
    return samples.Clients(clients, self.rows, lease, 0, steps=3)


class _Attributes(dict):
  __getattr__ = dict.get


class AttributeDict(Plain):
  """Its settings answer to any attribute."""

  def __init__(self, config):
    super().__init__(config)
    self.options = _Attributes(scale=0.5)

  def error(self, params, batch):
    return self.options.scale * super().error(params, batch)


IN_CI = (
  PairedHalves, PaddedPairs, OneStream, RowState, Refilling, OwnMesh, TypedKeys,
  ShortHeldOut, AveragedWeights, Normalized, WeakPairs, Foreign,
)  # fmt: skip
EXTENDED = (
  Plain, Graph, UnequalGraphs, AccumulatedPairs, CallbackInPairs, Summed,
  TwoClients, Finite, JittedOptimizer, OwnSources, Collated, Augmented,
  AttributeDict, JoinedSum, NodesAndEdges, CommonStart, SampledClients,
)  # fmt: skip
