"""The guard compares islands only if they are known to have the same data."""

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import diloco_jax
from diloco_jax.data import samples
from diloco_jax.data import sources
from diloco_jax.runs.corpus.island_data import IslandData
from tests.own_tasks import kinds
from tests.own_tasks import table

pytestmark = pytest.mark.integration


def _config():
  config = table.config_of(kinds.Plain, 'baseline')
  config.update_from_flattened_dict({
    'preset': 'decoupled_diloco', 'islands': 4, 'steps': 96, 'sync.period': 4,
    'sync.fragments': 1, 'sync.merge': 'mean',
  })  # fmt: skip
  return config


def _share_of_the_last(kind):
  summary = diloco_jax.run(kind, _config(), 'virtual').summary
  return summary['contributions'][3]['weight_share'], summary['eval_loss']


class HardClient(kinds.Plain):
  """The last client has other features, and ten times as much to learn."""

  def init(self, key):
    return {'w': jnp.zeros(8), 'b': jnp.zeros(())}, {}

  def inner_optimizer(self, options):
    return optax.sgd(0.03)

  def rows_of(self, client, number=0):
    x, first = np.zeros((256, 8), np.float32), 4 * (client == 3)
    x[:, first : first + 4] = kinds.examples(client, number, 256)['x']
    return {'x': x, 'y': x @ np.concatenate([kinds.TRUTH / 5, 2 * kinds.TRUTH])}

  def training(self, lease):
    source = sources.Arrays(**self.rows_of(lease.lane))
    return samples.Batches(source, self.rows, lease, 0)

  def held_out(self):
    return (self.rows_of(k, 1) for k in range(4))


def test_a_client_with_more_to_learn_keeps_its_weight(monkeypatch):
  share, loss = _share_of_the_last(HardClient)
  # Without keys, the guard assumes that all islands have the same data.
  monkeypatch.setattr(IslandData, 'source_keys', ())
  compared_share, compared_loss = _share_of_the_last(HardClient)
  assert share > 0.2 > 2 * compared_share
  assert loss < compared_loss / 3


class Faulty(kinds.Plain):
  """All islands make equal sources, and the last one corrupts what it reads."""

  def source_of(self, lease):
    return sources.Arrays(**kinds.examples(0, 0, 512))

  def training(self, lease):
    def collate(rows):
      batch = samples.stacked(rows)
      return batch | {'y': batch['y'] * (-8 if lease.lane == 3 else 1)}

    return samples.Batches(self.source_of(lease), self.rows, lease, 0, collate)


class _Noisy:
  """Augmentation changes every field of its rows."""

  def __init__(self):
    self.rng = np.random.default_rng(0)

  def __len__(self):
    return 512

  def __getitem__(self, index):
    x = np.float32(self.rng.normal(size=4))
    return {'x': x, 'y': x @ kinds.TRUTH}


class OneObject(Faulty):
  source = _Noisy()

  def source_of(self, lease):
    return self.source


class SplitByHand(Faulty):
  def source_of(self, lease):
    return sources.Arrays(**kinds.examples(0, lease.lane, 512))


class Declared(SplitByHand):
  def describe_data(self):
    return 'one distribution', 512


@pytest.mark.parametrize(
  ('kind', 'is_protected'),
  [(Faulty, True), (OneObject, True), (SplitByHand, False), (Declared, True)],
)
def test_a_faulty_island_is_weighted_down_on_known_data(kind, is_protected):
  share, _ = _share_of_the_last(kind)
  assert (share < 0.12) == is_protected


def test_machines_with_their_own_files_send_different_keys():
  class OnDisk(kinds.Plain):
    number = 0

    def training(self, lease):
      source = sources.Arrays(**kinds.examples(0, self.number, 64))
      return samples.Batches(source, self.rows, lease, 0)

  run = diloco_jax.config.resolve(_config())
  one, copy, other = (OnDisk(run) for _ in range(3))
  other.number = 1
  keys = [IslandData(run, x).source_keys for x in (one, copy, other)]
  assert keys[0] == keys[1] != keys[2]
