"""Each island draws its own noise from the typed keys of its optimizer."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import diloco_jax
from diloco_jax import algorithm
from diloco_jax import methods
from diloco_jax.run_dir import RunDir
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


RAW = keeping_a_key(jax.random.uniform)


def of_own_island(key):
  own = jax.random.fold_in(key, jax.lax.axis_index('island'))
  return jax.random.uniform(own)


@pytest.mark.parametrize(
  ('tx', 'is_shared'),
  [
    (NOISY, False),
    (optax.MultiSteps(NOISY, 2).gradient_transformation(), False),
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
  diloco_jax.run(task, config, runtime, inner_optimizer=RAW)
  assert capsys.readouterr().err.count(WARNING) == 1


class Noisy(any_task_test.Mean):
  def inner_optimizer(self, options):
    return RAW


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


class Flat(any_task_test.Mean):
  """Has no gradient, so its parameters are the optimizer's noise."""

  def init(self, key):
    return {'w': jnp.zeros(2000)}, {}

  def loss(self, params, state, batch, key, train):
    return 1 + 0 * params['w'].sum(), (state, {})


@pytest.mark.parametrize('runtime', ['virtual', 'one_program', 'threads'])
def test_the_noise_of_four_islands_averages_out(runtime, capsys):
  settings = {'preset': 'diloco', 'outer.lr': 1.0, 'outer.momentum': 0.0}
  config = any_task_test.config(islands=4, steps=8, **settings)
  result = diloco_jax.run(Flat(), config, runtime, inner_optimizer=NOISY)
  of_one_island = 0.1 * 8**0.5
  # The standard error of 2,000 values is 1.6%.
  assert np.std(result.params['w']) == pytest.approx(of_one_island / 2, 0.05)
  assert WARNING not in capsys.readouterr().err


def with_collective(grads, key, params=None):
  return jax.lax.pmean(grads, 'island'), key


@pytest.mark.parametrize(
  ('update', 'distinct'),
  [(lambda grads, key, params=None: (grads, key), 3), (with_collective, 1)],
)
def test_only_an_optimizer_with_collectives_keeps_one_key(update, distinct):
  inner = optax.GradientTransformation(lambda _: jax.random.key(0), update)
  tx = algorithm.diloco(inner, optax.sgd(1.0), period=2)
  keys = jax.random.key_data(tx.init(jnp.zeros((3, 2))).inner)
  assert len(np.unique(keys, axis=0)) == distinct
  np.testing.assert_array_equal(keys[0], jax.random.key_data(jax.random.key(0)))


def test_a_newcomer_does_not_repeat_the_noise_of_its_peer(tmp_path):
  draws = []

  def update(grads, key, params=None):
    key, use = jax.random.split(key)
    jax.debug.callback(lambda x: draws.append(int(x)), jax.random.bits(use))
    return jax.tree.map(lambda x: -0.1 * x, grads), key

  trace = tmp_path / 'trace.csv'
  trace.write_text('seconds,count\n0,1\n12,2\n')
  config = any_task_test.config(islands=2, steps=32, chaos=str(trace))
  inner = optax.GradientTransformation(lambda _: jax.random.key(0), update)
  folder = tmp_path / 'run'
  diloco_jax.run(
    any_task_test.Mean(), config, 'virtual', folder, inner_optimizer=inner
  )
  assert 'peer_state' in RunDir(folder).syncer_tape.read_text()
  assert len(set(draws)) == len(draws) >= 64
