"""Users' own optimizers across pretrained starts, merges and rejoins."""

from flax import nnx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax.data import samples
from diloco_jax.data import sources
from diloco_jax.errors import UserError
from diloco_jax.training import optimizer_state

pytestmark = pytest.mark.integration

X = np.random.default_rng(0).normal(size=(4096, 4)).astype(np.float32)
W = np.float32([3, -2, 1, 2])
COPYING = {
  'schedule_free': lambda lr: optax.contrib.schedule_free_adamw(lr),
  'prodigy': lambda lr: optax.contrib.prodigy(lr),
  'mechanic': lambda lr: optax.contrib.mechanize(optax.adam(lr)),
  'cocob': lambda lr: optax.chain(optax.contrib.cocob(), optax.scale(lr)),
  'dog': lambda lr: optax.contrib.dog(lr),
}


class Line:
  def init(self, key):
    return {'w': 0.1 * jax.random.normal(key, (4,)), 'b': jnp.zeros(1)}, {}

  def loss(self, params, state, batch, key, train):
    error = batch['x'] @ params['w'] + params['b'] - batch['y']
    return jnp.mean(error**2), (state, {})

  def batches(self, split, lease):
    if split == 'test':
      return iter([{'x': X[:64], 'y': X[:64] @ W}])
    return samples.Batches(sources.Arrays(x=X[64:], y=X[64:] @ W), 8, lease, 0)


def settings(steps, **more):
  config = config_lib.default_config()
  config.islands, config.steps, config.data.batch = 2, steps, 8
  config.sync.period, config.sync.overlap = 8, 2
  config.metrics.tensorboard, config.metrics.status_port = False, -1
  config.update_from_flattened_dict(more)
  return config


def virtually(config, tx, **more):
  return diloco_jax.run(
    Line(), config, runtime='virtual', inner_optimizer=tx, **more
  )


def descend(tx, start, steps, merge_at=None, shift=0.0):
  """Follows a constant gradient; a merge adds `shift` to the parameters."""
  params = {'w': jnp.asarray(start)}
  state, update = tx.init(params), jax.jit(tx.update)
  for step in range(steps):
    if step == merge_at:
      params = {'w': params['w'] + shift}
    updates, state = update({'w': jnp.asarray(W)}, state, params)
    params = optax.apply_updates(params, updates)
  return np.asarray(params['w'])


@pytest.mark.parametrize('name', COPYING)
def test_a_merge_moves_the_copy_of_the_parameters(name):
  plain = optax.with_extra_args_support(COPYING[name](0.1))
  start = np.zeros(4, np.float32)
  wrapped = optimizer_state.relative(plain, {'w': start})
  assert wrapped is not plain
  alone = descend(plain, start, 8)
  np.testing.assert_allclose(descend(wrapped, start, 8), alone, atol=1e-5)
  merged = descend(wrapped, start, 8, merge_at=4, shift=0.5)
  np.testing.assert_allclose(merged - 0.5, alone, atol=1e-4)


def test_an_optimizer_without_a_copy_is_left_alone():
  tx = optax.with_extra_args_support(optax.adamw(0.1))
  assert optimizer_state.relative(tx, {'w': W}) is tx


@pytest.fixture(scope='module')
def base(tmp_path_factory):
  folder = tmp_path_factory.mktemp('base')
  result = virtually(settings(96), optax.sgd(0.05), workdir=folder)
  assert result.summary['eval_loss'] < 0.01
  return str(folder)


@pytest.mark.parametrize('runtime', ['virtual', 'threads'])
@pytest.mark.parametrize('name', ['schedule_free', 'mechanic'])
def test_the_model_in_init_from_is_kept(base, name, runtime):
  config, tx = settings(16, init_from=base), COPYING[name](1e-6)
  result = diloco_jax.run(Line(), config, runtime=runtime, inner_optimizer=tx)
  assert result.summary['eval_loss'] < 0.01


def resumed(folder, tx, first, second, **more):
  """Returns the result of a resume whose islands have no checkpoint."""
  more |= {'launch.island_checkpoints': False}
  for steps in first, second:
    config = settings(steps, **more, **{'launch.step_floor_ms': 5})
    result = diloco_jax.run(Line(), config, workdir=folder, inner_optimizer=tx)
  return result


def test_a_rejoin_keeps_the_model(tmp_path, base):
  tx = COPYING['schedule_free'](1e-6)
  result = resumed(tmp_path, tx, 8, 24, init_from=base)
  assert result.summary['eval_loss'] < 0.01


def test_a_schedule_continues_at_a_rejoin(tmp_path):
  schedule = optax.linear_schedule(0.1, 0.0, 100)
  tx = optax.inject_hyperparams(optax.adam)(schedule)
  rows = resumed(tmp_path, tx, 48, 72).history['island_0']
  rates = [x['learning_rate'] for x in rows if x['incarnation'] > 1]
  assert rates and max(rates) <= schedule(47)


def test_at_step_moves_schedules_and_not_bias_corrections():
  tx = optax.adam(optax.linear_schedule(0.1, 0.0, 100))
  where = jax.sharding.make_single_device_sharding(jax.devices()[0])
  adam, schedule = optimizer_state.at_step(tx.init({'w': W}), 40, where)
  assert (adam.count, schedule.count) == (0, 40)


@pytest.mark.parametrize(
  'tx',
  [
    optax.MultiSteps(optax.sgd(0.1), 2),
    optax.chain(optax.sgd(0.05), optax.contrib.reduce_on_plateau(patience=50)),
  ],
  ids=['MultiSteps', 'reduce_on_plateau'],
)
def test_common_wrappers_train(tx):
  result = virtually(settings(96), tx)
  assert result.summary['eval_loss'] < 0.1


@pytest.mark.parametrize(
  ('tx', 'name'),
  [
    (optax.lookahead(optax.sgd(0.1), 4, 0.5), 'lookahead'),
    (optax.lbfgs(), 'L-BFGS'),
  ],
  ids=['lookahead', 'lbfgs'],
)
def test_what_cannot_be_merged_is_refused_by_name(tx, name):
  with pytest.raises(UserError, match=name):
    virtually(settings(8), tx)


def test_a_mask_of_nnx_state_is_refused_with_advice_that_works():
  def train(mask):
    tx = optax.adamw(0.1, mask=mask)
    return diloco_jax.run(Line(), settings(8), 'virtual', inner_optimizer=tx)

  with pytest.raises(UserError, match=r'^inner_optimizer.*function') as caught:
    train(nnx.State({'w': nnx.Param(True), 'b': nnx.Param(False)}))
  assert 'Tracer' not in str(caught.value)
  result = train(lambda params: jax.tree.map(lambda x: x.ndim > 1, params))
  assert result.summary['status'] == 'ok'
