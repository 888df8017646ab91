"""Flax modules with dropout, BatchNorm and other variables become tasks."""

import itertools

from flax import linen
from flax import nnx
import jax
import jax.numpy as jnp
import numpy as np
import pytest

from diloco_jax import algorithm
from diloco_jax.errors import UserError
from diloco_jax.tasks import LinenTask
from diloco_jax.tasks import NnxTask
from diloco_jax.training.options import InnerOptions
from diloco_jax.training.options import MeshOptions
from diloco_jax.training.trainer import Trainer

X = np.random.default_rng(0).normal(3, 2, (16, 8)).astype(np.float32)


def batches(split, lease):
  return itertools.repeat(X) if split == 'train' else [X]


class Calls(nnx.Variable):
  pass


class NnxModel(nnx.Module):
  def __init__(self, rngs):
    self.norm = nnx.BatchNorm(8, momentum=0.5, rngs=rngs)
    self.first = nnx.Dropout(0.5, rngs=rngs)
    self.second = nnx.Dropout(0.5, rngs=rngs)
    self.calls = Calls(jnp.zeros((), jnp.int32))
    self.ones = jnp.ones(8)

  def __call__(self, x):
    self.calls[...] += 1
    ones = jnp.broadcast_to(self.ones, x.shape)
    return self.norm(x), self.first(ones), self.second(ones)


class LinenModel(linen.Module):
  @linen.compact
  def __call__(self, x, train):
    calls = self.variable('counters', 'calls', jnp.zeros, (), jnp.int32)
    calls.value += not self.is_initializing()
    self.sow('losses', 'input', x)
    first, second = (
      linen.Dropout(0.5)(jnp.ones_like(x), not train) for _ in range(2)
    )
    return linen.BatchNorm(not train, momentum=0.5)(x), first, second


def measured(y, first, second):
  weights = np.sqrt(np.arange(X.size)).reshape(X.shape)
  return jnp.mean(y), {
    'mask': jnp.sum(first * weights),
    'dropped': jnp.mean(first == 0),
    'alike': jnp.mean(first == second),
  }


def nnx_task(**options):
  return NnxTask(
    NnxModel, lambda model, x: measured(*model(x)), batches, **options
  )


def linen_task(**options):
  def loss(model, x, train):
    return measured(*model(x, train))

  return LinenTask(LinenModel(), loss, batches, **options)


both = pytest.mark.parametrize('make', [nnx_task, linen_task])


def leaf(tree, name):
  named = zip(algorithm.leaf_names(tree), jax.tree.leaves(tree), strict=True)
  (found,) = (x for path, x in named if path.endswith(name))
  return found


@pytest.mark.integration
@both
def test_training_and_evaluation_modes(make):
  task = make()
  trainer = Trainer(
    task, InnerOptions(lr=1e-9), MeshOptions(), seed=0, batch_size=len(X),
    devices=jax.devices()[:1],
  )  # fmt: skip
  params, masks = trainer.init(), []
  for island, step in ((0, 0), (0, 1), (1, 0), (0, 0)):
    trainer.state = trainer.state._replace(island=island, step=step)
    params, loss = trainer.step(params, X)
    assert loss == pytest.approx(0, abs=1e-5)  # The batch's own mean is used.
    assert 0.3 < trainer.metrics['dropped'] < 0.7
    assert 0.3 < trainer.metrics['alike'] < 0.7
    masks.append(float(trainer.metrics['mask']))
  assert len(set(masks[:3])) == 3
  assert masks[3] == masks[0]

  state = trainer.extra['state']
  mean, variance = X.mean(0) * 15 / 16, X.var(0) * 15 / 16 + 1 / 16
  assert leaf(state, 'calls') == 4
  np.testing.assert_allclose(leaf(state, 'mean'), mean, rtol=1e-5)
  found = trainer.evaluate(params, [X], state)
  assert found['dropped'] == 0
  wanted = np.mean((X - mean) / np.sqrt(variance))
  assert found['loss'] == pytest.approx(wanted, rel=1e-3)


@both
def test_frozen_must_match_a_parameter(make):
  task = make(frozen=lambda path: 'misspelled' in path)
  with pytest.raises(UserError, match='frozen: got False for all'):
    jax.eval_shape(task.init, jax.random.key(0))


def test_the_module_is_returned_for_inference():
  task = nnx_task()
  params, state = task.init(jax.random.key(0))
  y, kept, _ = task.module(params, state)(X)
  np.testing.assert_allclose(y, X, rtol=1e-4)
  np.testing.assert_array_equal(kept, 1)
  with pytest.raises(UserError, match='pass the model state'):
    task.module(params)


def test_stacked_layers_have_masks_of_their_own():
  def stack(rngs):
    make = nnx.vmap(lambda rngs: nnx.Dropout(0.5, rngs=rngs))
    return make(rngs.split(2))

  def loss(model, x):
    first, second = nnx.vmap(lambda layer: layer(x))(model)
    return jnp.mean(first == second)

  task = NnxTask(stack, loss, batches)
  alike, _ = task.loss({}, {}, X, jax.random.key(0), True)
  assert 0.3 < alike < 0.7


def test_an_example_spares_reading_data():
  task = LinenTask(
    linen.Dense(2), lambda model, x, train: model(x).sum(), pytest.fail,
    example=X,
  )  # fmt: skip
  params, state = jax.eval_shape(task.init, jax.random.key(0))
  assert (params['kernel'].shape, state) == ((8, 2), {})
