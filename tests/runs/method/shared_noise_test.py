"""The warning about an inner optimizer whose random key all islands share."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import diloco_jax
from diloco_jax import methods
from diloco_jax.runs.method import method_warnings
from diloco_jax.training import optimizer_state
from tests.runtimes.virtual import any_task_test

pytestmark = pytest.mark.integration

WARNING = 'a key that all islands share'
NOISY = optax.chain(optax.add_noise(1.0, 0.0, key=0), optax.sgd(0.1))


def keeping_a_key(draw):
  def update(grads, key, params=None):
    return jax.tree.map(lambda x: x * draw(key), grads), key

  return optax.GradientTransformation(lambda _: jax.random.PRNGKey(0), update)


def of_own_island(key):
  own = jax.random.fold_in(key, jax.lax.axis_index('island'))
  return jax.random.uniform(own)


@pytest.mark.parametrize(
  ('tx', 'is_shared'),
  [
    (NOISY, True),
    (optax.MultiSteps(NOISY, 2).gradient_transformation(), True),
    (keeping_a_key(jax.random.uniform), True),
    (keeping_a_key(lambda key: 1.0), False),
    (keeping_a_key(of_own_island), False),
    (optax.adamw(0.1), False),
  ],
)
def test_only_draws_without_the_islands_index_count(tx, is_shared):
  tx, params = optax.with_extra_args_support(tx), {'w': jnp.zeros((2, 2))}
  assert optimizer_state.draws_shared_noise(tx, params) == is_shared


@pytest.mark.parametrize('runtime', ['virtual', 'one_program', 'threads'])
def test_each_runtime_warns_once(runtime, capsys):
  task, config = any_task_test.Mean(), any_task_test.config()
  diloco_jax.run(task, config, runtime, inner_optimizer=NOISY)
  assert capsys.readouterr().err.count(WARNING) == 1


class Noisy(any_task_test.Mean):
  def inner_optimizer(self, options):
    return NOISY


@pytest.mark.parametrize(
  ('settings', 'count'),
  [({}, 1), ({'islands': 1}, 0), ({'preset': 'data_parallel'}, 0)],
)
def test_only_several_islands_are_warned(settings, count, capsys):
  config = diloco_jax.config.default_config()
  config.update(settings)
  run = diloco_jax.config.resolve(config)
  method_warnings.warn_of_shared_noise(run, Noisy())
  assert capsys.readouterr().err.count(WARNING) == count


def test_no_shipped_method_is_warned(capsys):
  for name in methods.METHODS:
    config = diloco_jax.config.default_config()
    config.method = name
    for runtime in 'virtual', 'one_program':
      config.launch.runtime = runtime
      try:
        run = diloco_jax.config.resolve(config)
      except diloco_jax.errors.UserError:  # It needs the other runtime.
        continue
      method_warnings.warn_of_shared_noise(run, any_task_test.Mean())
      break
  assert WARNING not in capsys.readouterr().err


class NoisyLoss(any_task_test.Mean):
  """Follows the advice, and has no gradient other than the noise."""

  def init(self, key):
    return {'w': jnp.zeros(2000)}, {}

  def loss(self, params, state, batch, key, train):
    term = optax.tree.vdot(params, optax.tree.random_like(key, params))
    return 1 + term - jax.lax.stop_gradient(term), (state, {})


def test_noise_from_the_key_of_the_loss_averages_out(capsys):
  config = any_task_test.config(islands=4, steps=8, **{'sync.merge': 'mean'})
  result = diloco_jax.run(
    NoisyLoss(), config, 'one_program', inner_optimizer=optax.sgd(0.1)
  )
  of_one_island = 0.1 * 8**0.5
  # The standard error of 2,000 values is 1.6%.
  assert np.std(result.params['w']) == pytest.approx(of_one_island / 2, 0.05)
  assert WARNING not in capsys.readouterr().err
