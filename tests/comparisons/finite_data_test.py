"""Islands that share a budget finish, although each has only its own batches."""

import itertools

import pytest

import diloco_jax
from diloco_jax.chaos import plan
from diloco_jax.errors import UserError
from diloco_jax.simulation import swarm
from tests.comparisons import regression

pytestmark = pytest.mark.integration
STEPS = 24
SETTINGS = {
  'preset': 'async_diloco',
  'islands': 2,
  'steps': STEPS,
  'sync.period': 5,
  'launch.unequal': '1.launch.speed=0.25',
}


class Finite(regression.Task):
  def __init__(self, count):
    self.count = count

  def batches(self, split, lease):
    done = lease.begin // regression.ROWS if split == 'train' else 0
    left = max(0, self.count - done)
    return itertools.islice(super().batches(split, lease), left)


def train(count, runtime='virtual', settings=()):
  config = regression.config_of(SETTINGS | dict(settings))
  return diloco_jax.run(Finite(count), config, runtime)


def steps_of(result):
  return [result.history[f'island_{k}'][-1]['step'] for k in range(2)]


@pytest.mark.parametrize('extra', [0, 3])
@pytest.mark.parametrize(
  'settings',
  [{}, {'sync.fragments': 2, 'sync.period': 4}, {'method': 'fedasync'}],
  ids=str,
)
def test_every_batch_of_the_fast_island_is_merged(extra, settings):
  result = train(STEPS + extra, settings=settings)
  fast, slow = steps_of(result)
  assert fast == STEPS + extra and 2 * STEPS <= fast + slow <= 2 * STEPS + 1
  assert result.summary['tokens_merged'] == (fast + slow) * regression.ROWS


@pytest.mark.slow
def test_in_real_time():
  result = train(STEPS, 'threads', {'launch.step_floor_ms': 30.0})
  assert result.summary['tokens_merged'] == 2 * STEPS * regression.ROWS


@pytest.mark.parametrize(
  'fault',
  [
    plan.Fault(40.0, plan.CRASH_ISLAND, 0, 5.0, how='empty'),
    plan.Fault(40.0, plan.CRASH_SYNCER, -1, 5.0),
    plan.Fault(40.0, plan.CRASH_ISLAND, 1, how='never'),
  ],
  ids=['fast island', 'syncer', 'slow island'],
)
def test_a_crash_after_the_batches_have_ended(tmp_path, fault):
  config = regression.config_of(SETTINGS, [fault], tmp_path)
  summary = diloco_jax.run(Finite(STEPS), config, 'virtual').summary
  least = STEPS + 5 if fault.how == 'never' else 2 * STEPS
  assert summary['status'] == 'ok' and summary['inner_steps_total'] >= least


@pytest.mark.parametrize('runtime', ['virtual', 'threads'])
def test_too_few_batches_are_refused(runtime):
  with pytest.raises(UserError, match='batches without end'):
    train(STEPS - 1, runtime)


@pytest.mark.parametrize('seed', [12, 15, 24])
def test_the_simulator_draws_finite_data(seed):
  scenario = swarm.draw(seed)
  assert scenario.loop_steps and swarm.run(scenario).failure is None
