"""The global model's state describes all islands, and keeps what is no statistic."""

from flax import nnx
import jax.numpy as jnp
import numpy as np
import pytest

import diloco_jax
from diloco_jax.runs import assembly
from diloco_jax.tasks import NnxTask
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


class Probe(nnx.Module):
  def __init__(self, rngs):
    self.backbone = nnx.BatchNorm(4, use_running_average=True, rngs=rngs)
    self.backbone.mean[...] = jnp.full(4, 7.0)
    self.head = nnx.Linear(4, 1, rngs=rngs)


@pytest.mark.parametrize(
  ('frozen', 'follows_advice', 'warnings'),
  [('backbone', False, 1), ('backbone', True, 0), ('head/bias', False, 0)],
)
def test_replacing_a_frozen_layers_statistics_warns_once(
  frozen, follows_advice, warnings, tmp_path, capsys
):
  def loss(model, batch):
    if follows_advice:
      model.backbone.eval()
    outputs = model.head(model.backbone(batch['x']))
    return ((outputs[:, 0] - batch['y']) ** 2).mean()

  config = table.config_of(kinds.Plain, 'islands')
  batches = kinds.Plain(config).batches
  task = NnxTask(Probe, loss, batches, frozen=lambda x: x.startswith(frozen))
  diloco_jax.run(task, config, 'virtual', tmp_path)
  mean = diloco_jax.load(tmp_path, task).state['backbone']['mean']
  assert np.allclose(mean, 7) == follows_advice
  assert capsys.readouterr().err.count("frozen layer 'backbone'") == warnings
