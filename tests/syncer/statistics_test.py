"""The norm and cosine of pseudo-gradients, against plain NumPy."""

import itertools

from absl.testing import absltest
import numpy as np

from diloco_jax import algorithm as A
from diloco_jax.syncer.store import Store


def store_of(*sizes):
  """Returns a store that measures decoded fragments of these falling sizes."""
  params = {f'w{p}': np.zeros(size, 'f') for p, size in enumerate(sizes)}
  return Store(
    A.partition(params, len(sizes)), None, rule=A.weighted_mean, islands=3,
    upload='f32', download='f32',
  )  # fmt: skip


def deltas(seed, size):
  rng = np.random.default_rng(seed)
  shared = rng.normal(size=size)
  rows = [(shared + k * rng.normal(size=size)).astype('f') for k in (1, 2, 3)]
  return rows, [{'a': x[:6].reshape(2, 3), 'b': x[6:]} for x in rows]


class StatisticsTest(absltest.TestCase):
  def test_the_row_covers_the_whole_model(self):
    sizes = (300_000, 10_000)
    store, norms, cosines = store_of(*sizes), [], []
    for p, size in enumerate(sizes):
      self.assertEmpty(store.statistics.row())
      rows, trees = deltas(p, size)
      store.measure(p, trees, [1.0, 2.0, 3.0])
      norms.append(np.mean([np.linalg.norm(x) for x in rows]))
      units = [x / np.linalg.norm(x) for x in rows]
      cosines.append(
        np.mean([x @ y for x, y in itertools.combinations(units, 2)])
      )
    row = store.statistics.row()
    np.testing.assert_allclose(
      [row['pseudo_gradient_norm'], row['pseudo_gradient_cosine']],
      [np.linalg.norm(norms), np.average(cosines, weights=sizes)],
      rtol=1e-4,
    )

  def test_one_island_with_tokens_has_no_cosine(self):
    rows, trees = deltas(0, 10)
    store = store_of(10)
    store.measure(0, trees, [0.0, 1.0, 0.0])
    self.assertEqual(list(store.statistics.row()), ['pseudo_gradient_norm'])
    self.assertAlmostEqual(
      store.statistics.row()['pseudo_gradient_norm'], np.linalg.norm(rows[1]), 4
    )

  def test_squares_beyond_f32_are_measured_and_infinity_is_left_out(self):
    store = store_of(4)
    store.measure(0, [{'a': np.full(4, 1e30, 'f')}] * 2, [1.0, 1.0])
    np.testing.assert_allclose(
      list(store.statistics.row().values()), [2e30, 1], 1e-6
    )
    store.measure(0, [{'a': np.full(4, np.inf, 'f')}] * 2, [1.0, 1.0])
    self.assertEmpty(store.statistics.row())

  def test_a_zero_has_no_direction(self):
    rows = np.array([[3, 4], [0, 0], [-1, 0]], 'f')
    store = store_of(2)
    store.measure(0, [{'a': x} for x in rows], [1.0] * 3, [5.0, 0.0, 1.0])
    np.testing.assert_allclose(
      list(store.statistics.row().values()), [2, -0.6], 1e-6
    )


if __name__ == '__main__':
  absltest.main()
