"""A run's schedule ends with its token budget, however its islands merge."""

import logging

import jax.numpy as jnp
import numpy as np
import optax
import pytest

from diloco_jax import methods
from diloco_jax.chaos import plan
from diloco_jax.chaos.plan import Fault
from tests.comparisons import regression

pytestmark = pytest.mark.integration
STEPS = 64
BY_STEPS = {
  'islands': 2,
  'steps': STEPS,
  'data.batch': regression.ROWS,
  'inner.warmup_steps': 0,
}
BY_TOKENS = BY_STEPS | {
  'steps': 16 * STEPS,
  'sync.token_budget': 2 * STEPS * regression.ROWS,
}
DILOCO = {'preset': 'diloco', 'sync.period': 8}
PARALLEL = {'preset': 'data_parallel'}
TWO_FRAGMENTS = {'sync.period': 8, 'sync.fragments': 2}


def rates(result):
  """Returns the learning rate of each step of the first island."""
  rows = result.history['island_0']
  return {x['step']: x['learning_rate'] for x in rows if 'learning_rate' in x}


def assert_same_rates(result, expected):
  found = rates(result)
  assert len(expected) > STEPS // 2
  np.testing.assert_allclose(
    [found[k] for k in expected], list(expected.values()), rtol=1e-5
  )


@pytest.mark.parametrize(
  'settings',
  [
    DILOCO,
    PARALLEL,
    {'preset': 'streaming_diloco'} | TWO_FRAGMENTS,
  ],
)
def test_lock_step_has_the_rates_of_a_run_with_as_many_steps(settings):
  expected = rates(regression.train(BY_STEPS | settings))
  assert_same_rates(regression.train(BY_TOKENS | settings), expected)


@pytest.mark.parametrize(
  'settings',
  [
    {'preset': 'async_diloco', 'sync.period': 8},
    {'sync.adopt': 'overwrite'} | TWO_FRAGMENTS,
    DILOCO | {'launch.unequal': '1.launch.speed=0.5'},
  ],
)
def test_other_islands_decay_too(settings):
  found = list(rates(regression.train(BY_TOKENS | settings)).values())
  assert found[len(found) // 4] > 0.7 * max(found)
  assert found[-1] < 0.15 * max(found)


def test_the_decay_waits_for_the_tokens_of_a_lost_island(tmp_path):
  faults = [Fault(10.0, plan.CRASH_ISLAND, 1, how='never')]
  found = rates(regression.train(BY_TOKENS | DILOCO, faults, tmp_path))
  assert found[STEPS] > 0.3 * max(found.values())
  assert found[max(found)] < 0.15 * max(found.values())


@pytest.mark.parametrize('method', ['diloco', 'parallel_adamw'])
def test_a_method_ends_with_the_model_of_a_run_with_as_many_steps(method):
  # A period of one step leaves out the warm-up, which would be compressed.
  settings = {'method': method, 'sync.period': 1}
  results = [regression.train(x | settings) for x in (BY_STEPS, BY_TOKENS)]
  by_steps, by_tokens = (x.params['v'] for x in results)
  np.testing.assert_allclose(by_tokens, by_steps, atol=0.02)


@pytest.mark.parametrize('own_length', [None, STEPS])
def test_a_users_schedule_ends_with_the_budget(own_length):
  def optimizer(options):
    logging.debug(repr(options))  # It reads `total_steps`, to no effect.
    length = own_length or options.total_steps
    schedule = optax.linear_schedule(0.01, 0.0, length)
    return optax.inject_hyperparams(optax.sgd)(schedule)

  def train(settings):
    return regression.train(settings | DILOCO, inner_optimizer=optimizer)

  assert_same_rates(train(BY_TOKENS), rates(train(BY_STEPS)))


@pytest.mark.parametrize('is_method', [False, True])
def test_index_stays_the_global_step(is_method):
  def optimizer(length):
    shows_index = optax.GradientTransformationExtraArgs(
      lambda _: {'learning_rate': jnp.float32(0)},
      lambda x, *_, index: (x, {'learning_rate': jnp.float32(index)}),
    )
    schedule = optax.linear_schedule(0.01, 0.0, length)
    return optax.chain(shows_index, optax.sgd(schedule))

  def method(setup):
    inner, outer = optimizer(setup.steps), optax.sgd(1.0)
    return methods.Method(inner=inner, outer=outer, period=8)

  if is_method:
    result = regression.train(BY_TOKENS, method=method)
  else:
    result = regression.train(
      BY_TOKENS | DILOCO, inner_optimizer=lambda x: optimizer(x.total_steps)
    )
  assert_same_rates(result, {k + 1: k for k in range(STEPS)})


def test_a_chosen_length_is_kept():
  chosen = DILOCO | {'inner.total_steps': BY_TOKENS['steps']}
  found = rates(regression.train(BY_TOKENS | chosen))
  assert found[STEPS] > 0.98 * max(found.values())


@pytest.mark.parametrize('crashes_at', [(), (30.0,), (58.0,)])
def test_data_parallelism_stops_at_the_budget(crashes_at, tmp_path):
  faults = [Fault(x, plan.CRASH_ISLAND, 1, lasts=3.0) for x in crashes_at]
  settings = BY_TOKENS | PARALLEL | {'checkpoint.every_s': 20.0}
  result = regression.train(settings, faults, tmp_path)
  assert result.summary['global_step'] == STEPS
  assert result.summary['tokens_merged'] == BY_TOKENS['sync.token_budget']
  by_steps = regression.train(BY_STEPS | PARALLEL)
  np.testing.assert_allclose(result.params['v'], by_steps.params['v'], 1e-4)


def test_the_syncer_expects_the_end_of_the_budget():
  rows = regression.train(BY_TOKENS | DILOCO).history['syncer']
  assert {x['end_step'] for x in rows} == {None, STEPS}
