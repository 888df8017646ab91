"""`diloco_jax.run` with objects, and `load` of such a run."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax.errors import UserError


class Ramp:
  """The gradient of every parameter is -slope."""

  def __init__(self, slope=1.0):
    self.slope = slope

  def init(self, key):
    return {'w': jnp.zeros(2)}, {}

  def loss(self, params, state, batch, key, train):
    return -self.slope * params['w'].sum(), (state, {})

  def batches(self, split, lease):
    for _ in range(1 if split == 'test' else 10**9):
      yield {'x': np.zeros((8, 1), np.float32)}


class WithOptimizer(Ramp):
  def inner_optimizer(self, options):
    return optax.sgd(1.0)


class Scaled:
  def __init__(self, factor=1.0):
    self.factor = factor

  def encode(self, x):
    return (x,)

  def decode(self, arrays, shape):
    return self.factor * arrays[0].reshape(shape)


def make_ramp(config):
  return Ramp(config.task_args.slope)


def total(deltas, weights):
  return jax.tree.map(lambda *x: sum(x), *deltas)


def make_config(**changes):
  config = config_lib.default_config()
  config.preset, config.islands, config.steps = 'diloco', 2, 4
  config.sync.period, config.data.batch = 4, 8
  config.metrics.tensorboard = False
  for path, x in changes.items():
    config.update_from_flattened_dict({path.replace('__', '.'): x})
  return config


@pytest.mark.integration
@pytest.mark.parametrize('runtime', ['threads', 'virtual'])
def test_every_object_takes_effect(runtime, tmp_path):
  config = make_config(outer__lr=0.5)
  config.task_args.slope = 3.0
  before = config.to_dict()
  result = diloco_jax.run(
    make_ramp, config, runtime, tmp_path,
    inner_optimizer=optax.sgd(5.0),
    outer_optimizer=lambda options: optax.sgd(options.lr),
    merge=total, upload=Scaled(7.0), download=Scaled,
  )  # fmt: skip
  # Steps, slope, inner learning rate, codec, islands and outer learning rate.
  expected = [4 * 3 * 5 * 7 * 2 * 0.5] * 2
  assert result.params['w'].tolist() == expected
  assert config.to_dict() == before
  assert '<html' in (tmp_path / 'report.html').read_text()
  task, params = diloco_jax.load(tmp_path, make_ramp)
  assert (task.slope, params['w'].tolist()) == (3.0, expected)
  with pytest.raises(UserError, match=r'task factory make_ramp.*load\('):
    diloco_jax.load(tmp_path)


def test_a_resolved_config_takes_objects_too(tmp_path):
  run = config_lib.resolve(make_config(outer__restart_every=2))
  result = diloco_jax.run(
    WithOptimizer(), run, 'virtual', tmp_path, outer_optimizer=optax.sgd(0.25)
  )
  assert result.params['w'].tolist() == [1, 1]
  assert diloco_jax.load(tmp_path, Ramp()).params['w'].tolist() == [1, 1]
  with pytest.raises(UserError, match=r'the class WithOptimizer.*load\('):
    diloco_jax.load(tmp_path)


SGD = optax.sgd(1.0)
OTHER = f'{__name__}:make_ramp'


@pytest.mark.parametrize('resolved', [False, True])
@pytest.mark.parametrize(
  ('settings', 'arguments', 'message'),
  [
    ({'outer__rule': 'sgd'}, {'outer_optimizer': SGD}, 'also outer.rule=sgd'),
    ({'outer__lr': 0.3}, {'outer_optimizer': SGD}, 'outer.lr.*finished'),
    ({'inner__lr': 0.3}, {'inner_optimizer': SGD}, 'inner.lr.*finished'),
    ({'inner__optimizer': 'muon'}, {'inner_optimizer': SGD}, 'also inner.opt'),
    ({}, {'task': WithOptimizer(), 'inner_optimizer': SGD}, 'has the method'),
    ({'sync__upload': 'bf16'}, {'upload': Scaled()}, 'also sync.upload=bf16'),
    ({'preset': 'data_parallel'}, {'merge': total}, 'merges nothing'),
    ({'task': OTHER}, {'task': lambda run: make_ramp(run)}, 'also task='),
    (
      {'task': OTHER, 'task_args': {'slope': 1.0}},
      {'task': WithOptimizer()},
      'which makes a Ramp',
    ),
    ({}, {'merge': lambda deltas: deltas}, r'function of \(deltas, weights\)'),
    ({}, {'outer_optimizer': 'sgd'}, 'an object of type str'),
  ],
)
def test_mistakes_are_reported_before_anything_is_written(
  settings, arguments, message, resolved, tmp_path
):
  config = make_config(**settings)
  config = config_lib.resolve(config) if resolved else config
  with pytest.raises(UserError, match=message):
    diloco_jax.run(
      **{'task': Ramp()} | arguments, config=config, workdir=tmp_path
    )
  assert not list(tmp_path.iterdir())
