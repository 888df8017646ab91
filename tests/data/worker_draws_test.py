"""Data workers that repeat each other's random draws get one warning."""

import itertools

from grain import python as grain
import numpy as np
import pytest

from diloco_jax.data import feed
from diloco_jax.data import samples
from diloco_jax.data import worker
from tests.data import feeds

WHOLE = samples.Lease(0, 1, 0, -1)


def noisy(k, rng):
  return {'x': k + rng.random()}


class Seeded:
  def __init__(self):
    self.rng = np.random.default_rng(0)

  def __len__(self):
    return 64

  def __getitem__(self, k):
    return noisy(k, self.rng)


class Unseeded(Seeded):
  def __getitem__(self, k):
    return noisy(k, np.random.default_rng())


class ByIndex(Seeded):
  def __getitem__(self, k):
    return noisy(k, np.random.default_rng(k))


@pytest.mark.parametrize(
  'source',
  [
    ByIndex(),
    [{'x': 0}] * 64,
    grain.MapDataset.range(64).random_map(noisy, seed=0),
  ],
  ids=['by index', 'constant', 'random_map'],
)
def test_rows_that_depend_only_on_their_position_have_no_draws(source):
  assert not worker._digest_of_draws(samples.Batches(source, 4, WHOLE, 0))


@pytest.mark.integration
@pytest.mark.parametrize(('source', 'count'), [(Seeded, 1), (Unseeded, 0)])
def test_only_equal_draws_get_a_warning(source, count, caplog):
  feed._warn_of_equal_draws.cache_clear()
  fed = feed.start(samples.Batches(source(), 4, WHOLE, 0), 2, stall_s=60.0)
  try:
    feeds.warm_up(fed)
    assert len(list(itertools.islice(fed, 6))) == 6
  finally:
    fed.close()
  assert caplog.text.count('would repeat the draws') == count
