"""A run keeps its model state and frozen parameters, and gives them back."""

import itertools
import shutil
import types

from flax import nnx
import jax
import jax.numpy as jnp
import numpy as np
import pytest

import diloco_jax
from diloco_jax import algorithm
from diloco_jax import config as config_lib
from diloco_jax.island.multihost import checkpoints
from diloco_jax.planner import estimate
from diloco_jax.runs import assembly
from diloco_jax.storage import arrays
from diloco_jax.storage import parameters
from diloco_jax.tasks import NnxTask

X = np.random.default_rng(0).normal(0.5, 0.25, (8, 4)).astype(np.float32)


class Model(nnx.Module):
  def __init__(self, rngs, lora):
    self.norm = nnx.BatchNorm(4, rngs=rngs)
    self.out = nnx.Linear(4, 3, param_dtype=jnp.bfloat16, rngs=rngs)
    self.lora = nnx.LoRA(4, 2, 3, rngs=rngs) if lora else None

  def __call__(self, x):
    x = self.norm(x)
    return self.out(x) + (self.lora(x) if self.lora else 0)


def loss(model, x):
  error = model(x) - x[:, 1:]
  return jnp.mean(error**2), {'mae': jnp.mean(jnp.abs(error))}


def make_task(lora=False):
  return NnxTask(
    lambda rngs: Model(rngs, lora),
    loss,
    lambda split, lease: itertools.repeat(X) if split == 'train' else [X],
    frozen=(lambda path: 'lora' not in path) if lora else None,
  )


def configured(**settings):
  config = config_lib.default_config()
  config.update(islands=2, steps=16, **settings)
  config.data.batch, config.inner.warmup_steps = 8, 1
  config.sync.update(period=8, overlap=2)
  config.metrics.update(tensorboard=False, status_port=-1)
  return config_lib.resolve(config)


def assert_as_reported(trained, result):
  task, params = trained
  found, (_, metrics) = task.loss(
    params, trained.state, X, jax.random.key(0), False
  )
  row = result.history['evaluator'][-1]
  assert found == pytest.approx(row['eval_loss'], rel=1e-4)
  assert metrics['mae'] == pytest.approx(row['eval_mae'], rel=1e-4)


@pytest.fixture(scope='module', name='base')
def base_run(tmp_path_factory):
  folder = tmp_path_factory.mktemp('base')
  return folder, diloco_jax.run(make_task(), configured(), 'virtual', folder)


@pytest.mark.integration
def test_the_stored_state_gives_the_reported_metrics(base):
  folder, result = base
  task = make_task()
  task.batches = pytest.fail
  assert_as_reported(diloco_jax.load(folder, task), result)


def test_a_missing_state_is_estimated(base, tmp_path):
  copy = shutil.copytree(base[0], tmp_path / 'run')
  shutil.rmtree(copy / 'model_state')
  assert_as_reported(diloco_jax.load(copy, make_task()), base[1])


@pytest.mark.parametrize('name', ['__object__:mine', 'not_importable:make'])
def test_the_estimate_needs_no_optimizer_of_the_user(base, tmp_path, name):
  copy = shutil.copytree(base[0], tmp_path / 'run')
  shutil.rmtree(copy / 'model_state')
  path = copy / 'config.json'
  text = path.read_text()
  assert '"optimizer": "adamw"' in text
  path.write_text(
    text.replace('"optimizer": "adamw"', f'"optimizer": "{name}"')
  )
  assert_as_reported(diloco_jax.load(copy, make_task()), base[1])


def test_the_state_of_an_older_model_is_not_used(base, tmp_path):
  copy = shutil.copytree(base[0], tmp_path / 'run')
  parameters.save(copy / 'model', jax.tree.map(np.negative, base[1].params))
  shutil.rmtree(copy / 'island_state')  # It would compete with the estimate.
  task = make_task()
  task.batches = lambda split, lease: itertools.repeat(X + 1)
  mean = diloco_jax.load(copy, task).state['norm']['mean']
  np.testing.assert_allclose(mean, X.mean(0) + 1, rtol=1e-3)


@pytest.mark.integration
@pytest.mark.parametrize(
  'runtime', ['virtual', pytest.param('threads', marks=pytest.mark.slow)]
)
def test_adapters_are_trained_on_a_frozen_base(base, tmp_path, runtime):
  source = shutil.copytree(base[0], tmp_path / 'base')
  task, folder = make_task(lora=True), tmp_path / 'run'
  run = configured(init_from=str(source), seed=1)
  result = diloco_jax.run(task, run, runtime, folder)
  shutil.rmtree(source)
  trained = diloco_jax.load(folder, task)
  assert_as_reported(trained, result)
  for name, wanted in diloco_jax.load(base[0], make_task()).params.items():
    for params in (result.params, trained.params):
      assert algorithm.tree_digest(params[name]) == algorithm.tree_digest(
        wanted
      )
  assert np.any(trained.params['lora']['lora_b'])
  # A further run starts from both parts.
  again = assembly.initial_params(configured(init_from=str(folder)), task)
  np.testing.assert_equal(again['lora'], result.params['lora'])


def test_frozen_parameters_are_only_arguments_of_the_step():
  task, run = make_task(lora=True), configured()
  trainer = assembly.make_trainer(run, task, jax.devices()[:1])
  carried = algorithm.leaf_names(trainer.carry[:2])
  assert all('lora' in x or x.endswith('count') for x in carried)
  step = trainer.train_step.trace(jax.ShapeDtypeStruct(X.shape, X.dtype)).jaxpr
  assert (4, 3) in [x.shape for x in step.in_avals]
  assert not step.consts
  plan = estimate.local_plan(run, task, 1)
  assert plan.parameters == 4 * 2 + 2 * 3
  assert plan.chip['frozen parameters'] == 4 * 8 + 2 * 15


def test_a_checkpoint_without_master_weights_is_widened(tmp_path):
  narrow = {'w': np.asarray([1.5, -2], jnp.bfloat16)}
  folder = arrays.Folder(tmp_path, packed=False)
  folder.create(narrow)
  opened = {'w': folder.open('w', folder.write(narrow)['w'])}
  stored = types.SimpleNamespace(open=lambda group: opened)
  like = {group: {'w': jnp.zeros(2)} for group in ('params', 'inner')}
  found = checkpoints.read(stored, like, on_devices=True)['params']['w']
  assert isinstance(found, jax.Array)
  assert (found.dtype, found.tolist()) == (jnp.float32, [1.5, -2])
