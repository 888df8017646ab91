"""`decoupled_muloco` against the built-in Muon of the `pretrain_*` configs."""

import subprocess
import sys

import jax
import numpy as np
import optax
import pytest

import diloco_jax
from diloco_jax.config import method as method_lib
from diloco_jax.config import pretraining
from diloco_jax.errors import UserError
from diloco_jax.training import inner_optimizer
from tests import releases
from tests.comparisons import regression

METHOD = {'method': 'decoupled_muloco'}
SHAPES = {
  'embed': {'embedding': (9, 8)},
  'conv': {'kernel': (3, 3, 2, 4), 'bias': (4,)},
  'attention': {
    'query': {'kernel': (8, 2, 3)},
    'out': {'kernel': (2, 3, 8)},
  },
  'experts': {'kernel': (2, 8, 5)},
  'out': {'kernel': (8, 6)},
  'head': {'kernel': (8, 9)},
}


def drawn(seed):
  rng = np.random.default_rng(seed)
  return jax.tree.map(
    lambda x: np.float32(rng.normal(size=x)),
    SHAPES,
    is_leaf=lambda x: isinstance(x, tuple),
  )


def resolved(settings):
  return diloco_jax.config.resolve(regression.config_of(settings))


@pytest.mark.parametrize('tensors', ['auto', '^out/kernel$=:other'])
def test_it_takes_the_steps_of_the_pretraining_configs(tensors):
  size = {'islands': 5, 'sync.period': 48, 'model.width': 128}
  size |= {'sync.tensors': tensors, 'steps': 100}
  config = regression.config_of(size)
  pretraining.apply_recipe(config)
  recipe = diloco_jax.config.resolve(config)
  run = resolved(size | METHOD | {'method_args': {'warmup_steps': 1}})
  method, params = method_lib.made(run), drawn(0)
  built_in = optax.chain(
    inner_optimizer.inner_optimizer(recipe.inner, tensors),
    optax.scale(recipe.inner.lr),
  )
  outer = optax.sgd(recipe.outer.lr, recipe.outer.momentum, nesterov=True)

  def second_update(tx):
    _, state = tx.update(drawn(1), tx.init(params), params)
    return tx.update(drawn(2), state, params)[0]

  for pair in (method.inner, built_in), (method.outer, outer):
    found, expected = jax.jit(lambda x=pair: [*map(second_update, x)])()
    jax.tree.map(
      lambda x, y: np.testing.assert_allclose(x, y, atol=1e-6), found, expected
    )
  for name in 'mode', 'merge', 'adopt', 'upload', 'download', 'guards', 'pace':
    assert getattr(run.sync, name) == getattr(recipe.sync, name)


def test_the_argument_replaces_the_width_of_the_config():
  def step(settings):
    tx, params = method_lib.made(resolved(METHOD | settings)).outer, np.ones(1)
    return tx.update(params, tx.init(params))[0]

  declared = step({'method_args': {'width': 512}})
  assert declared == step({'model.width': 512}) != step({})


@pytest.mark.parametrize(
  'arguments', [{'width': 0}, {'width': 'wide'}, {'lr_scale': -1.0}]
)
def test_a_bad_argument_is_refused(arguments):
  with pytest.raises(UserError, match=next(iter(arguments))):
    resolved(METHOD | {'method_args': arguments})


def sharded_and_whole(runtime):
  settings = METHOD | {'islands': 2, 'steps': 96, 'sync.period': 8}
  for devices in 2, 1:
    config = regression.config_of(settings | {'mesh.fsdp': devices})
    if runtime == 'one_program' and devices == 1:
      config.mesh.data = 2
    yield diloco_jax.run(regression.Task(), config, runtime).summary[
      'eval_loss'
    ]


@pytest.mark.integration
def test_sharded_islands_reach_the_loss_of_whole_ones():
  code = (
    f'import jax, {__spec__.name} as x\n'
    'jax.config.update("jax_num_cpu_devices", 4)\n'
    'print(*x.sharded_and_whole("virtual"), *x.sharded_and_whole("one_program"))'
  )
  printed = subprocess.check_output(
    [sys.executable, '-c', code], cwd=releases.ROOT, text=True
  )
  losses = np.float64(printed.splitlines()[-1].split())
  np.testing.assert_allclose(losses[::2], losses[1::2], rtol=0.05)
  untrained = np.mean(regression.batch_of(99, rows=64)['y'] ** 2)
  assert losses.max() < 0.5 * untrained
