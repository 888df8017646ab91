"""Every method can be tuned by its name alone."""

import math

import pytest

import diloco_jax
from diloco_jax import methods
from diloco_jax.sweeps import space
from tests.comparisons import regression

pytestmark = pytest.mark.integration

SMALL = {'islands': 4, 'steps': 16, 'sync.period': 4}
SINGLE_PROGRAM_ONLY = {'eager', 'des_loc', 'scaffold', 'qsr'}
NAMES = [x for x in methods.METHODS if x != 'spes']  # That one needs experts.
# The others have `lr` and `outer_lr`.
SEARCHED = {
  'fedasync': ['lr', 'mixing'],
  'decoupled_muloco': ['lr_scale', 'outer_lr'],
  'demo': ['lr'],
  'des_loc': ['lr'],
  'qsr': ['lr'],
  'local_adamw': ['lr'],
} | {x: ['lr'] for x in NAMES if x.startswith('parallel_')}


def space_of(name, **values):
  runtime = 'one_program' if name in SINGLE_PROGRAM_ONLY else 'virtual'
  settings = SMALL | {'method': name, 'launch.runtime': runtime}
  config = regression.config_of(settings)
  config.method_args = values
  return space.of(name, {}, diloco_jax.config.resolve(config))


def test_an_arm_that_needs_one_program_has_tokens_but_no_time(tmp_path):
  arms = {x: {'method': x} for x in ('diloco', 'qsr')}
  timed, untimed = diloco_jax.tune(
    regression.config_of(SMALL), tmp_path, arms=arms, trials=1, seeds=[1],
    task=regression.Task,
  )  # fmt: skip
  assert untimed['status'] == 'ok' and math.isfinite(untimed['mean'])
  assert untimed['tokens_merged'] == timed['tokens_merged']
  assert untimed['wall_s'] is untimed['time_to_target_s'] is None
  assert timed['wall_s'] and timed['time_to_target_s']
  table = (tmp_path / 'table.md').read_text()
  assert 'simulated time (s)' in table and 'not reached' not in table
  assert 'no simulated time or traffic: qsr' in table


def test_a_sweep_compares_it_with_a_simulated_baseline(tmp_path):
  baseline, arm = diloco_jax.sweep(
    regression.config_of(SMALL), tmp_path, arms={'a': {'method': 'scaffold'}},
    task=regression.Task,
  )  # fmt: skip
  assert baseline['wall_s'] and arm['wall_s'] is None and arm['gap'] is not None


@pytest.mark.parametrize(
  'scenario',
  [{'launch.unequal': '1.launch.speed=0.5'}, {'launch.latency_ms': 5.0}],
)
def test_it_is_refused_in_a_scenario_of_separate_islands(scenario, tmp_path):
  with pytest.raises(
    diloco_jax.errors.UserError, match=r'in the arm a.*only as one'
  ):
    diloco_jax.tune(
      regression.config_of(SMALL), tmp_path, arms={'a': {'method': 'des_loc'}},
      scenarios={'equal': {}, 'other': scenario}, task=regression.Task,
    )  # fmt: skip


@pytest.mark.slow
@pytest.mark.extended
def test_one_call_has_a_row_for_every_method(tmp_path):
  config = diloco_jax.config.default_config()
  config.update_from_flattened_dict(
    SMALL | {'model.width': 16, 'model.depth': 1, 'model.experts': 4}
  )
  config.data.sequence, config.metrics.final_eval_tokens = 16, 512
  arms = {x: {'method': x} for x in methods.METHODS}
  rows = diloco_jax.tune(config, tmp_path, arms=arms, trials=1, seeds=[1])
  assert {x['arm']: x['status'] for x in rows} == dict.fromkeys(arms, 'ok')


@pytest.mark.parametrize('name', NAMES)
def test_the_inner_and_the_outer_learning_rate_are_searched(name):
  found = space_of(name)
  expected = SEARCHED.get(name, ['lr', 'outer_lr'])
  assert [x.path for x in found.axes] == [f'method_args.{x}' for x in expected]
  defaults = methods.common.hyperparameters(methods.METHODS[name])
  if 'adam_lr' in defaults:
    moved = found.values((3,) * len(expected))
    ratio = moved['method_args.adam_lr'] / moved['method_args.lr']
    assert ratio == pytest.approx(defaults['adam_lr'] / defaults['lr'], 1e-3)


def test_fedasync_never_mixes_in_more_than_the_whole_model():
  _, mixing = space_of('fedasync').axes
  assert mixing.at(10) == 1


@pytest.mark.parametrize(('given', 'start'), [(None, 0.95), (1, 1), (0.4, 0.4)])
def test_decoupled_muloco_starts_at_the_outer_rate_of_the_run(given, start):
  _, outer = space_of('decoupled_muloco', outer_lr=given).axes
  assert outer.start == pytest.approx(start)
  assert 0 < outer.at(-1) < start


@pytest.mark.extended
@pytest.mark.parametrize('name', NAMES)
def test_each_searched_value_changes_the_loss(name):
  found = space_of(name)

  def loss(point):
    values = {k.partition('.')[2]: x for k, x in found.values(point).items()}
    config = regression.config_of(
      SMALL | {'method': name, 'method_args': values}
    )
    runtime = 'one_program' if name in SINGLE_PROGRAM_ONLY else 'virtual'
    result = diloco_jax.run(regression.Task(), config, runtime)
    return result.summary['eval_loss']

  points = [(0,), (-2,)] if len(found.axes) == 1 else [(0, 0), (-2, 0), (0, -2)]
  start, *others = map(loss, points)
  assert all(x != pytest.approx(start, rel=1e-5) for x in others)


@pytest.mark.extended
@pytest.mark.parametrize('name', NAMES)
def test_a_search_finds_a_winner(name, tmp_path):
  (row,) = diloco_jax.tune(
    regression.config_of(SMALL),
    tmp_path,
    arms={name: {'method': name}},
    trials=2,
    seeds=[1],
    task=regression.Task,
  )
  found = space_of(name)
  assert row['best'].keys() == found.values((0,) * len(found.axes)).keys()
  assert row['status'] == 'ok' and math.isfinite(row['mean'])
