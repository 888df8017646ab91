"""Batches of a plain source have exactly the order of Grain's shuffle."""

from grain import python as grain
import numpy as np
import pytest

from diloco_jax.data import samples
from diloco_jax.data import shuffled_order
from diloco_jax.data import sources


@pytest.mark.parametrize('rows', [1, 2, 7, 180, 4095, 4096, 70_001])
@pytest.mark.parametrize(
  'make', [lambda k: sources.Arrays(k=k), lambda k: [{'k': x} for x in k]]
)
def test_the_order_is_grains(rows, make):
  rng = np.random.default_rng(rows)
  source = make(np.arange(rows))
  for _ in range(3):
    seed, begin, lanes = map(int, rng.integers([0, 0, 1], [2**32, 10**6, 50]))
    lane = int(rng.integers(lanes))
    wanted = grain.MapDataset.range(rows).seed(seed).shuffle().repeat()
    batches = samples.Batches(
      source, 5, samples.Lease(lane, lanes, begin, -1), seed
    )
    found = np.concatenate([next(batches)['k'] for _ in range(3)])
    assert list(found) == [
      wanted[(begin + k) * lanes + lane] for k in range(15)
    ]


def test_this_version_of_grain_allows_the_table():
  assert shuffled_order.of(180, 0).func is shuffled_order._from_table


def test_another_cipher_falls_back_on_grain(monkeypatch):
  wanted = shuffled_order.of(181, 0)(range(400))
  monkeypatch.setattr(shuffled_order, '_block', lambda *_: np.arange(4))
  assert shuffled_order.of.__wrapped__(181, 0)(range(400)) == wanted


def test_a_batch_does_not_share_memory_with_its_source():
  x = np.asfortranarray(np.arange(24.0).reshape(4, 3, 2))
  lease = samples.Lease(0, 1, 0, -1)
  batch = next(samples.Batches(sources.Arrays(x=x), 4, lease, 0))['x']
  assert batch.flags.c_contiguous and not np.shares_memory(batch, x)
  np.testing.assert_array_equal(np.sort(batch, 0), x)
