"""A Grain data set gets new draws in each epoch, and otherwise keeps its order."""

import itertools
import pickle

from grain import python as grain
import numpy as np
import pytest

from diloco_jax.data import samples

pytestmark = pytest.mark.integration

Dataset = grain.MapDataset
WHOLE = samples.Lease(0, 1, 0, -1)
TEN, OTHER_TEN = Dataset.range(10), Dataset.range(10, 20)
MANY = Dataset.range(100, 160)


def augmented(dataset):
  return dataset.random_map(lambda k, rng: (k, rng.random()), seed=1)


def read(source, count):
  return next(samples.Batches(source, count, WHOLE, 3, list))


def released(source, count):
  """Returns the rows as version 0.9.0 read them."""
  dataset = Dataset.source(source).seed(3).shuffle().repeat()
  return [dataset[k] for k in range(count)]


UNCHANGED = {
  'list': list(range(10)),
  'map': TEN.map(lambda k: 2 * k),
  'shuffled': TEN.shuffle(0),
  'repeated': TEN.shuffle(0).repeat(3),
  'split': MANY.shuffle(0)[:10],
  'indexed': TEN.map_with_index(lambda index, k: (index, k)),
  'batched': MANY.shuffle(0).batch(4).map(tuple),
  'concatenated': Dataset.concatenate([TEN.shuffle(0), MANY]),
  'even mixture': Dataset.mix([TEN.shuffle(0), OTHER_TEN]),
  'weighted mixture': Dataset.mix([TEN.shuffle(0), MANY], [1, 6]),
  'mixture of a repeat': Dataset.mix([TEN.shuffle(0).repeat(), MANY]),
  'repeated mixture': Dataset.mix([TEN, MANY.shuffle(0)]).repeat(6),
  'split of a mixture': Dataset.mix([TEN, MANY])[:16],
  'indexed mixture': Dataset.mix([TEN, MANY]).map_with_index(lambda *x: x),
  'zipped mixture': grain.experimental.ZipMapDataset(
    [Dataset.mix([TEN, MANY]), Dataset.range(20)]
  ),
  'nearly infinite': augmented(TEN).repeat()[1:],
  'fixed draws': Dataset.source(augmented(TEN)),
  'not reseeded': augmented(TEN).repeat(2, reseed_each_epoch=False),
}


@pytest.mark.parametrize('name', UNCHANGED)
def test_other_data_sets_keep_their_batches(name):
  source = UNCHANGED[name]
  count = min(2 * len(source), 240)
  assert read(source, count) == released(source, count)


class Windows(Dataset):
  """A user's step that slices its parent."""

  def __len__(self):
    return len(self._parent) - 1

  def __getitem__(self, index):
    first, second = self._parent[index % len(self) :][:2]
    return first[0], second[1]


AUGMENTED = {
  'windows': Windows(augmented(TEN)),
  'plain': augmented(TEN),
  'shuffled before': augmented(TEN.shuffle(0)),
  'shuffled after': augmented(TEN).shuffle(0),
  'repeated': augmented(TEN).repeat(3),
  'split before': augmented(MANY.shuffle(0)[:10]),
  'split after': augmented(MANY).shuffle(0)[:10],
  'indexed': augmented(TEN).map_with_index(lambda k, x: (k, x[1])),
  'concatenated': Dataset.concatenate([augmented(TEN), augmented(MANY)]),
  'even mixture': augmented(Dataset.mix([TEN, OTHER_TEN])),
  'part of an infinite one': augmented(TEN).repeat()[:25],
}


@pytest.mark.parametrize('name', AUGMENTED)
def test_each_epoch_has_the_same_rows_with_new_draws(name):
  source = AUGMENTED[name]
  count = len(source)
  rows, before = read(source, 4 * count), released(source, 4 * count)
  assert rows[:count] == before[:count]
  assert [k for k, _ in rows] == [k for k, _ in before]
  assert len(set(rows)) == 4 * count
  assert released(source, count) == before[:count]  # The user's set is intact.


@pytest.mark.parametrize(
  ('source', 'expected'),
  [
    (Dataset.mix([TEN, MANY]), [*TEN, *MANY]),
    (Dataset.mix([TEN, MANY], [3, 1]).shuffle(0), [*TEN, *MANY]),
    (Dataset.mix([TEN, MANY.shuffle(0)]).repeat(2), [*TEN, *MANY]),
    (Dataset.mix([TEN, MANY.shuffle(0)[:45]]), [*TEN, *MANY.shuffle(0)[:45]]),
    (Dataset.mix([TEN[:4], Dataset.mix([TEN, MANY])]), [*TEN, *MANY]),
  ],
  ids=['plain', 'weighted', 'repeated', 'split', 'nested'],
)
def test_a_mixture_reaches_all_its_rows_and_no_others(source, expected):
  assert set(read(source, 250)) == set(expected)


def test_an_infinite_data_set_can_be_read():
  source = augmented(Dataset.mix([TEN.repeat(), OTHER_TEN.repeat()]))
  rows = read(source, 300)
  assert {k for k, _ in rows} == set(range(20))
  assert len(set(rows)) == 300


def shifted(k, rng):
  return {'x': k + rng.random()}


def test_a_batch_depends_only_on_its_position():
  source = Dataset.mix([TEN, MANY]).random_map(shifted, seed=0).shuffle(0)
  batches = samples.Batches(source, 8, samples.Lease(1, 2, 0, -1), 0)
  expected = list(itertools.islice(batches, 9))
  copy = pickle.loads(pickle.dumps(batches))
  for k in (8, 2, 5):
    copy.position = 8 * k
    np.testing.assert_array_equal(next(copy)['x'], expected[k]['x'])
