"""Every method that runs in virtual time can be tuned by its name alone."""

import math

import pytest

import diloco_jax
from diloco_jax import methods
from diloco_jax.sweeps import space
from tests.comparisons import regression

pytestmark = pytest.mark.integration

SMALL = {'islands': 4, 'steps': 16, 'sync.period': 4}
SINGLE_PROGRAM_ONLY = {'eager', 'des_loc', 'scaffold', 'qsr'}
NAMES = [x for x in methods.METHODS if x not in SINGLE_PROGRAM_ONLY]
# The others have `lr` and `outer_lr`.
SEARCHED = {
  'fedasync': ['lr', 'mixing'],
  'decoupled_muloco': ['lr_scale', 'outer_lr'],
  'demo': ['lr'],
  'local_adamw': ['lr'],
} | {x: ['lr'] for x in NAMES if x.startswith('parallel_')}


def space_of(name, **values):
  settings = SMALL | {'method': name, 'launch.runtime': 'virtual'}
  config = regression.config_of(settings)
  config.method_args = values
  return space.of(name, {}, diloco_jax.config.resolve(config))


def test_only_methods_that_virtual_time_refuses_are_left_out():
  for name in SINGLE_PROGRAM_ONLY:
    with pytest.raises(
      diloco_jax.errors.UserError, match='one that it runs on'
    ):
      space_of(name)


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
    result = regression.train(SMALL | {'method': name, 'method_args': values})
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
