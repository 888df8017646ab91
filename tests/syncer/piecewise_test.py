"""The merge of encoded contributions equals `algorithm.merge`."""

from concurrent import futures
import dataclasses

import numpy as np
import optax
import pytest

from diloco_jax import algorithm as A
from diloco_jax.algorithm import agreement
from diloco_jax.algorithm import compress
from diloco_jax.algorithm import packed
from diloco_jax.host import threads
from diloco_jax.syncer import differences
from diloco_jax.syncer import inspection
from diloco_jax.syncer.store import Store
from diloco_jax.transport.base import Payload

pytestmark = pytest.mark.integration

# The layers of `layers/w` and `layers/b` begin within blocks.
SHAPES = {
  'embed': (30, 20),
  'layers/w': (3, 19, 21),
  'layers/b': (3, 5),
  'out': (32, 16),
  'gain': (),
}
ZEROS = {name: np.zeros(x, np.float32) for name, x in SHAPES.items()}
PARTITION = dataclasses.replace(
  A.partition(ZEROS, 1), stacked=frozenset({'layers/w', 'layers/b'})
)
TX = optax.sgd(1.0)


@pytest.fixture(autouse=True)
def _several_pieces(monkeypatch):
  monkeypatch.setattr(packed, 'PIECE_BLOCKS', 5)


def draw(seed, size=1.0):
  rng = np.random.default_rng(seed)
  return {
    name: np.asarray(
      size * rng.uniform(0.2, 2) * (0.3 + rng.normal(size=x)), 'f'
    )
    for name, x in SHAPES.items()
  }


def make_store(rule, codec):
  store = Store(
    PARTITION,
    TX,
    rule=rule,
    islands=4,
    upload=codec,
    download='f32',
  )
  store.seed([ZEROS])
  return store


def inspect(store, encoded):
  payload = Payload(A.codec_name(encoded.codec), A.to_buffers(encoded))
  return inspection.inspect(store, 0, payload)


def merged(rule, encoded, weights):
  store = make_store(rule, encoded[0].codec)
  store.merge(0, [inspect(store, x).delta for x in encoded], weights)
  return store.copies()[0].theta


def assert_agrees(rule, codec, deltas, weights):
  encoded = [A.encode(x, codec) for x in deltas]
  decoded = [A.decode(x) for x in encoded]
  expected, _ = A.merge(
    ZEROS,
    TX.init(ZEROS),
    decoded,
    np.float32(weights),
    tx=TX,
    rule=rule,
    is_embedding=PARTITION.is_embedding,
    stacked=PARTITION.stacked,
    tensors=PARTITION.tensors,
  )
  got = merged(rule, encoded, weights)
  error = agreement.norm(
    {name: x - np.asarray(expected[name]) for name, x in got.items()}
  )
  norms = [
    agreement.norm(x) for x, w in zip(decoded, weights, strict=True) if w
  ]
  assert error <= 1e-5 * max(norms, default=0)


@pytest.mark.parametrize(
  ('rule', 'codec'),
  [
    *(('rda', x) for x in (*compress.CODECS, compress.topk_codec(512, 2))),
    *(
      (x, y)
      for x in ('mean', 'rda_whole', 'isotropic')
      for y in ('int4', 'f32')
    ),
  ],
)
def test_every_rule_and_codec(rule, codec):
  assert_agrees(rule, codec, [draw(k) for k in range(11)], range(11))


@pytest.mark.parametrize('codec', ['int4', 'f32'])
@pytest.mark.parametrize(
  ('sizes', 'weights'),
  [
    ((1e30, 1e-30, 1), (1, 2, 3)),
    ((1e-28, 1e-30, 0), (1, 2, 3)),
    ((1e36, 1, 1), (0, 1, 1)),
    ((1, 1, 1), (0, 0, 0)),
    ((0, 0, 0), (1, 1, 1)),
  ],
)
def test_extreme_norms_and_zero_weights(codec, sizes, weights):
  assert_agrees('rda', codec, [draw(*x) for x in enumerate(sizes)], weights)


@pytest.mark.parametrize('codec', ['int4', 'f32'])
def test_cancelling_directions_give_the_mean(codec):
  assert_agrees('rda', codec, [draw(0), draw(0, -2), draw(1)], (1, 1, 0))


@pytest.mark.parametrize('scale', [np.nan, np.inf, 3e38])
def test_a_scale_that_decodes_to_no_finite_value_is_rejected(scale):
  encoded = A.encode(draw(0), 'int4')
  *arrays, last = encoded.arrays
  broken = dataclasses.replace(
    encoded, arrays=(*arrays, last.at[-1].set(scale))
  )
  assert inspect(make_store('rda', 'int4'), broken).reason == 'nonfinite'


def test_neither_the_cores_nor_the_order_of_arrival_change_a_bit(monkeypatch):
  encoded = [A.encode(draw(k), 'int4') for k in range(11)]
  digests = set()
  for cores, order in (1, 1), (4, -1):
    with futures.ThreadPoolExecutor(cores) as pool:
      monkeypatch.setattr(threads, '_pool', lambda pool=pool: pool)
      store = make_store('rda', 'int4')
      arrived = [inspect(store, x).delta for x in encoded[::order]]
      store.merge(0, arrived[::order], range(11))
      digests.add(store.digest(0))
  assert len(digests) == 1


@pytest.mark.parametrize(
  ('codec', 'blocks', 'error'),
  [('f32', 5, 1e-5), ('int4', 99, 1e-5), ('int4', 9, 0.03)],
)
def test_the_statistics(monkeypatch, codec, blocks, error):
  monkeypatch.setattr(packed, 'PIECE_BLOCKS', blocks)
  store = make_store('rda', codec)
  encoded = [A.encode(draw(k), codec) for k in range(6)]
  store.measure(0, [inspect(store, x).delta for x in encoded], range(6))
  decoded = [A.decode(x) for x in encoded[1:]]
  norm, cosine = agreement.measure(decoded, [*map(agreement.norm, decoded)])
  assert store.statistics.row() == {
    'pseudo_gradient_norm': pytest.approx(norm),
    'pseudo_gradient_cosine': pytest.approx(cosine, abs=error),
  }


@pytest.mark.parametrize('codec', ['int4', 'int8', 'fp4_e3m0'])
def test_a_broadcast_in_pieces_has_the_same_bits(monkeypatch, codec):
  monkeypatch.setattr(differences, 'PIECE', 512)
  theta, told, out = map(draw, range(3))
  got = differences.encode(theta, told, codec, out)
  expected = A.encode(
    {name: x - told[name] for name, x in theta.items()}, codec
  )
  np.testing.assert_equal(A.to_buffers(got), A.to_buffers(expected))
  assert A.tree_digest(out) == A.tree_digest(A.stepped(told, expected))
