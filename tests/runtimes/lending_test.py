"""Trainers read what the ledger says: a model that counts its samples tells."""

import itertools

from absl.testing import absltest
from absl.testing import parameterized
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax.data import samples
from diloco_jax.runs.corpus.island_data import IslandData
from diloco_jax.telemetry import samples as samples_read
from tests.runtimes.threads_test import LineTask

pytestmark = pytest.mark.integration

SIZE, BATCH, LANES = 20_000, 4, 3
SOURCE = [{'x': np.int32(k)} for k in range(SIZE)]


class CountingTask:
  """Each step adds one to the parameter of each of its samples."""

  def init(self, key):
    del key
    return {'counts': jnp.zeros(SIZE)}, {}

  def loss(self, params, state, batch, key, train):
    del key, train
    return -jnp.sum(params['counts'][batch['x']]), (state, {})

  def inner_optimizer(self, options):
    del options
    return optax.sgd(1.0)

  def batches(self, split, lease):
    if split == 'test':
      return iter([{'x': np.zeros(BATCH, np.int32)}])
    return samples.Batches(SOURCE, BATCH, lease, seed=0)


class PrivateTask(CountingTask):
  """Each island has a source of its own, and reads all of it."""

  def batches(self, split, lease):
    return super().batches(split, lease._replace(lane=0, lanes=1))


def make_config():
  """One island in three places, whose Δ goes into Θ as it is."""
  config = config_lib.default_config()
  config.islands, config.sync.islands_max, config.steps = 1, LANES, 120
  config.sync.fragments, config.sync.period, config.sync.merge = 1, 6, 'mean'
  config.outer.lr, config.outer.momentum = 1.0, 0.0
  config.data.batch = BATCH
  config.launch.step_floor_ms = 10.0
  config.metrics.eval_every_s, config.metrics.tensorboard = 0.0, False
  return config


class LendingTest(parameterized.TestCase):
  @parameterized.parameters('virtual', 'threads')
  def test_one_island_reads_three_lanes(self, runtime):
    result = diloco_jax.run(CountingTask(), make_config(), runtime=runtime)
    newest = [x for x in result.tape if x['kind'] == 'merge'][-1]
    account = samples_read.Reading(result.tape).accounts[0, 1]
    spent, _ = account.cut(newest['inputs'][0][-1])
    self.assertLen({x.lane for x in spent}, LANES)

    want = np.zeros(SIZE)
    leases = (samples.Lease(x.lane, LANES, x.begin, x.end) for x in spent)
    for batch in itertools.chain.from_iterable(
      samples.Batches(SOURCE, BATCH, x, seed=0) for x in leases
    ):
      want[batch['x']] = 1
    np.testing.assert_array_equal(np.round(result.params['counts']), want)
    self.assertEqual(result.summary['tokens_repeated'], 0)

  @parameterized.parameters((LineTask,), (PrivateTask,))
  def test_data_that_is_not_dealt_in_lanes_is_not_borrowed(self, task):
    run = config_lib.resolve(make_config())
    self.assertFalse(IslandData(run, task(), has_own_data=False).borrows)


if __name__ == '__main__':
  absltest.main()
