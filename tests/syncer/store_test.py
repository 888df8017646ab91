"""The syncer's broadcasts and snapshots share memory with its parameters."""

from absl.testing import absltest
from absl.testing import parameterized
import jax
import numpy as np

from diloco_jax import algorithm as A
from diloco_jax.protocol import messages as m
from diloco_jax.syncer import inspection
from diloco_jax.syncer.store import Store


class StoreTest(parameterized.TestCase):
  @parameterized.parameters('f32', 'int4')
  def test_views_are_not_copies_and_survive_a_merge(self, download):
    start = {'w': np.arange(4096, dtype=np.float32)}
    store = Store(
      A.partition(start, 1),
      A.outer_optimizer(1.0, 0.5),
      rule='rda',
      islands=3,
      upload='f32',
      download=download,
    )
    store.seed([start])
    (sent,) = store.broadcast(0).whole.buffers
    (saved,) = store.copies()
    self.assertTrue(np.shares_memory(sent, saved.theta['w']))

    # Two of three islands contribute; Nesterov's first step is 1.5 times Δ.
    deltas = [{'w': np.full(4096, x, np.float32)} for x in (1.0, 3.0)]
    store.merge(0, deltas, [1.0, 1.0])
    np.testing.assert_allclose(
      store.parameters(start)['w'], start['w'] - 3.0, atol=1e-3
    )
    np.testing.assert_array_equal(sent.view(np.float32), start['w'])
    np.testing.assert_array_equal(saved.theta['w'], start['w'])

  @parameterized.parameters(0.0, 1e-40, 1e-25, 1.0, 1e25, 3e38, np.inf, np.nan)
  def test_one_value_among_many_decides_the_norm(self, value):
    delta = {'a': np.zeros(3, 'f'), 'b': np.zeros(600_000, 'f')}
    delta['b'][[7, -1]] = -value
    store = Store(
      A.partition(delta, 1), None, rule='rda', islands=1, upload='f32',
      download='f32',
    )  # fmt: skip
    payload = inspection.Payload('f32', A.to_buffers(A.encode(delta, 'f32')))
    reason, norm, _ = inspection.inspect(store, 0, payload)
    self.assertEqual(reason, '' if np.isfinite(value) else 'nonfinite')
    if not reason:
      expected = min(value * 2**0.5, float(np.finfo('f').max))
      np.testing.assert_allclose(norm, expected, rtol=1e-4)

  @parameterized.parameters('f32', 'int4')
  def test_a_round_compiles_nothing_after_the_warm_up(self, codec):
    start = {'w': np.ones((3, 100), np.float32)}
    store = Store(
      A.partition(start, 1), A.outer_optimizer(1.0, 0.5), rule='mean',
      islands=2, upload=codec, download=codec,
    )  # fmt: skip
    payload = inspection.Payload(codec, A.to_buffers(A.encode(start, codec)))
    store.seed([start])
    store.warm_up(2)
    store.broadcast(0)
    with self.assertLogs('jax', 'WARNING') as logs, jax.log_compiles():
      store.merge(0, [inspection.inspect(store, 0, payload).delta], [1.0])
      store.broadcast(0, m.Version(1, 0))
      jax.jit(lambda: 0)()  # This one must be seen.
    self.assertLen([x for x in logs.output if 'XLA compilation' in x], 1)


if __name__ == '__main__':
  absltest.main()
