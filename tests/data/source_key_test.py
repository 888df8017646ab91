"""A source's key tells data apart, and ignores random augmentation."""

import hashlib

import numpy as np
import pytest

from diloco_jax.data import samples
from diloco_jax.data import source_key

AUGMENTATIONS = {
  'flip': lambda x, rng: x[:: rng.choice([1, -1])],
  'rare flip': lambda x, rng: x[::-1] if rng.random() < 0.05 else x,
  'noise': lambda x, rng: x + rng.normal(size=x.shape),
  'crop': lambda x, rng: x[rng.integers(3) :][:6],
}
LABELS = {
  'random': lambda count, rng: rng.integers(10, size=count),
  'constant': lambda count, rng: np.zeros(count, int),
  'row number': lambda count, rng: np.arange(count),
  'sorted': lambda count, rng: np.arange(count) // 7,
  'alternating': lambda count, rng: np.arange(count) % 3,
}


class Source:
  def __init__(self, data, copy, count, augmentation, labels):
    rng = np.random.default_rng(data)
    self._x = rng.normal(size=(count, 8))
    self._labels = LABELS[labels](count, rng)
    self._augment = AUGMENTATIONS[augmentation]
    self._rng = np.random.default_rng([data, copy, 1])

  def __len__(self):
    return len(self._x)

  def __getitem__(self, k):
    return {'x': self._augment(self._x[k], self._rng), 'y': self._labels[k]}


@pytest.mark.parametrize('count', [8, 300])
@pytest.mark.parametrize('labels', LABELS)
@pytest.mark.parametrize('augmentation', AUGMENTATIONS)
def test_copies_agree_and_other_data_differs_or_warns(
  augmentation, labels, count, caplog
):
  made = [
    Source(*x, count, augmentation, labels) for x in ((0, 0), (0, 1), (1, 0))
  ]
  first, copy, other = map(samples.describe, made)
  assert first == copy
  is_identified = 'flip' in augmentation or labels == 'random'
  assert (first != other) == is_identified
  assert ('key of your own' in caplog.text) != is_identified


def test_a_deterministic_source_keeps_its_key(caplog):
  rows = np.arange(6).reshape(3, 2)
  key = hashlib.sha256(b'3' + rows.tobytes()).hexdigest()
  assert samples.describe(rows) == (key, 3)
  assert not caplog.text


@pytest.mark.parametrize('augmentation', ['flip', 'noise', 'crop'])
@pytest.mark.parametrize('labels', LABELS)
def test_sources_are_equal_only_if_a_stable_field_shows_it(
  augmentation, labels, caplog
):
  one, copy, other = (
    Source(*x, 300, augmentation, labels) for x in ((0, 0), (0, 1), (1, 0))
  )
  is_known = augmentation == 'flip' or labels == 'random'
  key = source_key.sampled(one)
  assert bool(key) == is_known
  assert source_key.sampled(copy) == key
  assert (source_key.sampled(other) != key) == is_known
  assert not caplog.text
