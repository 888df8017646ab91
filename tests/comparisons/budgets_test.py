"""Each method trains its budget, or says what became of it."""

import jax
import numpy as np
import pytest

import diloco_jax
from diloco_jax.chaos import plan
from diloco_jax.chaos.plan import Fault
from diloco_jax.config import flag_values
from tests.comparisons import regression

pytestmark = pytest.mark.integration
ASYNC = {'preset': 'async_diloco', 'steps': 100, 'sync.period': 10}
UNEQUAL = {'launch.unequal': '2.launch.speed=0.5,3.launch.speed=0.25'}
OVERWRITE = {'steps': 144, 'sync.period': 24, 'sync.adopt': 'overwrite'}


def merged_steps(result):
  return result.summary['tokens_merged'] / regression.ROWS


@pytest.mark.parametrize('at', [18.0, 27.0, 63.0])
def test_lock_step_repeats_the_steps_that_all_islands_lost(tmp_path, at):
  settings = {
    'preset': 'diloco',
    'steps': 70,
    'sync.period': 20,
    'checkpoint.every_s': 8.0,
  }
  faults = [Fault(at, plan.CRASH_ISLAND, k, 5.0) for k in range(4)]
  result = regression.train(settings, faults, tmp_path)
  assert (merged_steps(result), result.summary['merges']) == (280, 4)


def test_asynchronous_islands_share_the_budget():
  result = regression.train(ASYNC | UNEQUAL)
  assert result.summary['train_s'] == pytest.approx(400 / 2.75, rel=0.05)
  assert 400 <= merged_steps(result) <= 408
  merges = [x for x in result.tape if x['kind'] == 'merge']
  assert sum(x['drain'] for x in merges) > 1
  assert {len(x['inputs']) for x in merges} == {1}  # Each is one arrival.
  rates = [
    [
      x['learning_rate']
      for x in result.history[f'island_{k}']
      if 'learning_rate' in x
    ]
    for k in (0, 3)
  ]
  assert rates[0][-1] == pytest.approx(rates[1][-1], rel=0.1)
  assert rates[1][-1] < 0.2 * max(rates[1])


@pytest.mark.parametrize('at', [20.0, 101.0])
def test_they_make_up_for_a_lost_island(tmp_path, at):
  faults = [Fault(at, plan.CRASH_ISLAND, 1, how='never')]
  assert 400 <= merged_steps(regression.train(ASYNC, faults, tmp_path)) <= 408


def test_each_island_can_still_take_all_steps():
  summary = regression.train(ASYNC | UNEQUAL | {'sync.stop': 'rounds'}).summary
  assert [x['token_share'] for x in summary['contributions']] == [0.25] * 4


def test_rounds_stop_waiting_for_an_island_that_is_always_late():
  settings = OVERWRITE | {'launch.unequal': '3.launch.latency_ms=5000'}
  summary = regression.train(settings).summary
  assert summary['tokens_merged'] > 0.65 * summary['tokens_trained']
  assert 'sync.adopt=rebase' in summary['token_warning']
  assert (
    'token_warning'
    not in regression.train(settings | {'sync.adopt': 'rebase'}).summary
  )


def test_absent_islands_are_reported_once(tmp_path, capfd):
  settings = {'preset': 'diloco', 'steps': 100, 'sync.period': 10}
  faults = [Fault(25.0, plan.CRASH_ISLAND, k, how='never') for k in (2, 3)]
  assert regression.train(settings, faults, tmp_path).summary['status'] == 'ok'
  said = ''.join(capfd.readouterr())
  assert said.count("only 60% of the budget's tokens") == 1
  advice = {'steps': 400, 'sync.token_budget': 400 * regression.ROWS}
  result = regression.train(settings | advice, faults, tmp_path)
  assert merged_steps(result) >= 400
  assert 'token_warning' not in result.summary


@pytest.mark.parametrize(
  ('settings', 'advice'),
  [
    ({'preset': 'data_parallel'}, {'checkpoint.every_s': 2.0}),
    ({'sync.period': 40, 'sync.fragments': 1}, {'sync.period': 2}),
  ],
)
def test_the_advice_after_crashes_works(tmp_path, settings, advice):
  faults = [Fault(25.0, plan.CRASH_ISLAND, k, 3.0) for k in range(4)]
  settings = settings | {'steps': 60}
  text = regression.train(settings, faults, tmp_path).summary['token_warning']
  assert f'lower {next(iter(advice))}' in text
  assert (
    'token_warning'
    not in regression.train(settings | advice, faults, tmp_path).summary
  )


def test_the_configured_overlap_is_no_waste():
  settings = {
    'preset': 'streaming_diloco',
    'sync.period': 6,
    'sync.adopt': 'overwrite',
    'steps': 60,
  }
  summary = regression.train(settings).summary
  assert summary['tokens_merged'] < 0.75 * summary['tokens_trained']
  assert 'token_warning' not in summary


def test_each_held_out_batch_has_its_own_key():
  class Task(regression.Task):
    def loss(self, params, state, batch, key, train):
      loss, _ = super().loss(params, state, batch, key, train)
      return loss, (state, {'draw': jax.random.uniform(key)})

    def batches(self, split, lease):
      found = super().batches(split, lease)
      return found if split == 'train' else iter(3 * [*found])

  first = jax.random.key(0)
  keys = first, jax.random.fold_in(first, 1), jax.random.fold_in(first, 2)
  draws = [jax.random.uniform(x) for x in keys]
  result = diloco_jax.run(Task(), regression.config_of({'steps': 2}), 'virtual')
  assert result.summary['eval_draw'] == pytest.approx(np.mean(draws))


@pytest.mark.parametrize(
  ('text', 'value'),
  [
    ('false', False),
    ('TRUE', True),
    ('[false, 1]', [False, 1]),
    ('"false"', 'false'),
    ('f', 'f'),
  ],
)
def test_an_untyped_flag(text, value):
  assert flag_values.parse(type(None), text) == value
