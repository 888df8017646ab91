"""The global model's state describes all islands, and keeps what is no statistic."""

import jax.numpy as jnp
import numpy as np
import pytest

import diloco_jax
from diloco_jax.runs import assembly
from tests.own_tasks import kinds
from tests.own_tasks import table

pytestmark = pytest.mark.integration


class Numbered(kinds.Normalized):
  """The mean input of client k is 100 + k."""

  missing = ()

  def batch(self, shard, number):
    if shard in self.missing:
      raise FileNotFoundError(f'client {shard}')
    made = super().batch(0, number)
    return made | {'x': made['x'] + np.float32(99 + shard)}


def _estimate(islands, missing=()):
  config = table.config_of(Numbered, 'islands')
  config.islands = islands
  run = diloco_jax.config.resolve(config)
  task = Numbered(run)
  task.missing = missing
  trainer = assembly.make_trainer(run, task)
  return trainer.state_for(trainer.init())['mean']


@pytest.mark.parametrize(
  ('islands', 'missing', 'mean'),
  [(7, (), 3), (300, (), 149.5), (5, (0, 1, 3), 3)],
)
def test_every_readable_island_has_an_equal_weight(islands, missing, mean):
  np.testing.assert_allclose(_estimate(islands, missing), 100 + mean, atol=0.01)


def test_an_estimate_without_any_data_fails():
  with pytest.raises(FileNotFoundError, match='client 0'):
    _estimate(2, missing=(0, 1))


class FullBatch(kinds.Normalized):
  """Its batches never change, and yet its average is a statistic of them."""

  def batch(self, shard, number):
    return super().batch(shard, 0)


def test_a_statistic_of_equal_batches_is_still_estimated(tmp_path):
  config = table.config_of(FullBatch, 'islands')
  config.islands, config.steps = 1, 4  # The island's average is still at 0.59.
  diloco_jax.run(FullBatch, config, 'virtual', tmp_path)
  state = diloco_jax.load(tmp_path, FullBatch).state
  np.testing.assert_allclose(state['mean'], 1, atol=1e-3)


class FixedInput(kinds.Plain):
  """Its statistic has a small value and a high momentum, and no batch affects it."""

  def init(self, key):
    return super().init(key)[0], {'var': jnp.ones(4)}

  def loss(self, params, state, batch, key, train):
    state = {'var': 0.999 * state['var'] + 0.001 * jnp.full(4, 1e-5)}
    return self.error(params, batch), (state, {})


def test_a_statistic_of_a_fixed_input_is_estimated_precisely(tmp_path):
  config = table.config_of(FixedInput, 'islands')
  diloco_jax.run(FixedInput, config, 'virtual', tmp_path)
  state = diloco_jax.load(tmp_path, FixedInput).state
  np.testing.assert_allclose(state['var'], 1e-5, rtol=0.02)
