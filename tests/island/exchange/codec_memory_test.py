"""Error feedback and codec state, from islands through the syncer and back."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from diloco_jax import algorithm as A
from diloco_jax.algorithm import compress
from diloco_jax.protocol import messages as m
from diloco_jax.syncer.store import Store
from tests.algorithm import sparsify_test
from tests.island.exchanges import Fragments

K, DECAY, RATE = 64, 0.9, 0.7
START = {'w': np.zeros((64, 128), np.float32)}
PARTITION = A.partition(START, 1)
(NAME,) = PARTITION.specs(0)


def noise(*seed):
  return np.random.default_rng(seed).normal(size=(64, 128)).astype(np.float32)


class Island:
  def __init__(self, store, adopt='rebase'):
    self.fragments = Fragments(
      PARTITION, alpha=0.0, upload=store.upload, download=store.download,
      error_feedback=True, error_decay=DECAY, adopt=adopt,
    )  # fmt: skip
    self.fragments.take_up([{NAME: START['w']}])
    self.store, self.params = store, jax.tree.map(jnp.array, START)

  def train(self, delta):
    self.params = {'w': self.params['w'] - delta}

  def send(self, capture):
    self.fragments.capture(self.params, 0, capture)
    payload, _ = self.fragments.delta(capture)
    return self.store.decode(0, payload, self.store.upload)

  def adopt(self, told, mode, capture=None, base=None):
    version = m.Version(1, 1)
    payload = told.for_base(base)
    assert self.fragments.stage(0, version, told.digest, mode, capture, payload)
    self.fragments.forget(capture)
    self.params = self.fragments.adopt(self.params, 0, version)

  @property
  def residual(self):
    return np.asarray(self.fragments.saved_memory()[f'0/residual/{NAME}'])


def syncer(upload=None, download='f32'):
  store = Store(
    PARTITION, A.outer_optimizer(RATE, 0.0), rule='mean', islands=2,
    upload=upload or compress.topk_codec(K, 2), download=download,
  )  # fmt: skip
  store.seed([{NAME: START['w']}])
  store.broadcast(0)
  return store


def run_round(store, islands, number, mode='rebase'):
  capture, base = m.CaptureId(1, number), m.Version(1, 0)
  for k, island in enumerate(islands):
    island.train(noise(number, k))
  store.merge(0, [x.send(capture) for x in islands], [1.0] * len(islands))
  told = store.broadcast(0, base)
  for island in islands:
    island.adopt(told, mode, capture, base)
  return told


@pytest.mark.integration
@pytest.mark.parametrize('mode', ['rebase', 'overwrite'])
def test_rounds_follow_the_published_equations(mode):
  store = syncer()
  islands = [Island(store, mode), Island(store, mode)]
  theta, errors = START['w'], [0.0, 0.0]
  for number in range(5):
    run_round(store, islands, number, mode)
    errors = [DECAY * e + noise(number, k) for k, e in enumerate(errors)]
    sent = [sparsify_test.reference(e, K) for e in errors]
    errors = [e - s for e, s in zip(errors, sent, strict=True)]
    theta = theta - RATE * np.mean(sent, 0)
    for island, error in zip(islands, errors, strict=True):
      np.testing.assert_allclose(island.params['w'], theta, atol=1e-4)
      np.testing.assert_allclose(island.residual, error, atol=1e-4)


def test_a_sparse_broadcast_reaches_every_changed_parameter():
  store = syncer(download=compress.topk_codec(2 * K, 4))
  islands = [Island(store), Island(store)]
  told = run_round(store, islands, 0)
  theta = store.parameters(START)['w']
  error = np.linalg.norm(islands[0].params['w'] - theta) / np.linalg.norm(theta)
  assert error < 0.1
  assert sum(x.size for x in told.step.buffers) < 0.02 * theta.nbytes


def test_a_late_contribution_loses_nothing():
  store = syncer()
  late, other = Island(store), Island(store)
  run_round(store, [late, other], 0)
  before = late.residual
  late.train(noise(7))
  late.send(m.CaptureId(1, 1))
  told = run_round(store, [other], 1)
  late.adopt(told, 'rebase')
  late.fragments.forget(m.CaptureId(1, 1))
  sent = late.send(m.CaptureId(1, 2))[NAME]
  wanted = sparsify_test.reference(DECAY * before + noise(7), K)
  np.testing.assert_allclose(sent, wanted, atol=1e-4)


def test_a_restarted_island_keeps_what_it_cannot_have_sent():
  store = syncer()
  island = Island(store)
  run_round(store, [island], 0)
  saved, anchors = island.residual, list(island.fragments.anchors)
  memory = island.fragments.saved_memory()
  told = run_round(store, [island], 1)
  sent_since = store.parameters(START)['w'] != anchors[0][NAME]

  restarted = Island(store)
  restarted.fragments.take_up(anchors, memory)
  np.testing.assert_array_equal(restarted.residual, saved)
  restarted.adopt(told, 'overwrite')
  assert sent_since.sum() == 2 * K
  np.testing.assert_array_equal(restarted.residual, saved * ~sent_since)


class Counting:
  """Sends its number of earlier calls and a random number."""

  def init(self, shape):
    return {'calls': jnp.zeros((), jnp.int32)}

  def encode(self, x, state, key):
    arrays = state['calls'], jax.random.uniform(key)
    return arrays, {'calls': state['calls'] + 1}

  def decode(self, arrays, shape):
    return jnp.zeros(shape).at[0, :2].set(jnp.stack(arrays))


def test_a_codec_state_advances_with_merges_and_keys_differ():
  codec = A.custom_codec('counting', Counting())
  store = syncer(codec, codec)
  island = Island(store)
  for number in range(2):
    told = run_round(store, [island], number)
  assert told.step.buffers[0].view(np.int32) == 1
  found = []
  for number in 2, 3:  # Neither is merged.
    island.train(noise(number))
    found.append(island.send(m.CaptureId(1, number))[NAME][0])
  assert found[0][0] == found[1][0] == 2 and found[0][1] != found[1][1]


def test_a_codec_that_changes_the_shape_of_its_state_is_refused():
  class Growing(Counting):
    def encode(self, x, state, key):
      return (x,), {'calls': x}

  with pytest.raises(TypeError, match='shapes and dtypes of the state'):
    A.encode(START, A.custom_codec('growing', Growing()))
