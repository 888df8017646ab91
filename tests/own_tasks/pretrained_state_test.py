"""Frozen BatchNorm layers keep pretrained statistics, and `init_from` loads them."""

import shutil

from flax import linen
from flax import nnx
import jax.numpy as jnp
import numpy as np
import pytest

import diloco_jax
from diloco_jax.run_dir import RunDir
from diloco_jax.tasks import LinenTask
from diloco_jax.tasks import NnxTask
from tests.own_tasks import kinds
from tests.own_tasks import table

pytestmark = pytest.mark.integration


def _config(**settings):
  config = table.config_of(kinds.Plain, 'islands')
  config.sync.guards = True
  config.update_from_flattened_dict(settings)
  return config


def _batches(shift):
  plain = kinds.Plain(_config()).batches
  return lambda split, lease: (
    x | {'x': x['x'] + shift} for x in plain(split, lease)
  )


def _error(outputs, batch):
  return ((outputs[:, 0] - batch['y']) ** 2).mean()


def _nnx(shift, frozen=None, mean=0.0):
  class Probe(nnx.Module):
    def __init__(self, rngs):
      self.backbone = nnx.BatchNorm(4, rngs=rngs)
      self.backbone.mean[...] = jnp.full(4, mean)
      self.head = nnx.Linear(4, 1, rngs=rngs)

  def loss(model, batch):
    return _error(model.head(model.backbone(batch['x'])), batch)

  return NnxTask(Probe, loss, _batches(shift), frozen=frozen)


class _Norm(linen.BatchNorm):
  def __call__(self, x, train):
    return super().__call__(x, not train)


class _Linen(linen.Module):
  @linen.compact
  def __call__(self, x, train):
    x = linen.BatchNorm(use_running_average=not train, name='backbone')(x)
    x = _Norm(name='backbone_top')(x, train)
    return linen.Dense(1, name='head')(x)


def _linen(shift, frozen=None):
  def loss(model, batch, train):
    return _error(model(batch['x'], train), batch)

  return LinenTask(_Linen(), loss, _batches(shift), frozen=frozen)


def _backbone(path):
  return path.startswith('backbone')


def _mean(folder, task):
  state = diloco_jax.load(folder, task).state
  return np.asarray(state.get('batch_stats', state)['backbone']['mean'])


@pytest.mark.parametrize(
  ('frozen', 'mean', 'expected'),
  [
    (_backbone, 7.0, 7.0),
    (_backbone, 0.0, 20.0),  # A new layer has nothing to keep.
    (lambda path: path == 'backbone/bias', 7.0, 20.0),
  ],
)
def test_only_a_frozen_layer_keeps_pretrained_statistics(
  frozen, mean, expected, tmp_path
):
  task = _nnx(20, frozen, mean)
  diloco_jax.run(task, _config(), 'virtual', tmp_path)
  np.testing.assert_allclose(_mean(tmp_path, task), expected, atol=1.5)


@pytest.mark.parametrize(
  ('make', 'runtime'),
  [
    (_nnx, 'virtual'),
    (_nnx, 'one_program'),
    (_nnx, 'threads'),
    (_linen, 'virtual'),
  ],
)
def test_init_from_loads_the_statistics_of_other_data(make, runtime, tmp_path):
  base, tuned = tmp_path / 'base', tmp_path / 'tuned'
  diloco_jax.run(make(20), _config(), 'virtual', base)
  task = make(-20, _backbone)
  diloco_jax.run(task, _config(init_from=str(base)), runtime, tuned)
  np.testing.assert_array_equal(_mean(tuned, task), _mean(base, make(20)))
  assert (
    RunDir(tuned).provenance / 'model_state.npz'
  ).exists()  # For remote islands.


def test_a_model_without_a_stored_state_gets_an_estimate(tmp_path):
  base, tuned = tmp_path / 'base', tmp_path / 'tuned'
  diloco_jax.run(_nnx(20), _config(), 'virtual', base)
  shutil.rmtree(RunDir(base).model_state)
  shutil.rmtree(RunDir(base).island_state)
  task = _nnx(20, _backbone)
  diloco_jax.run(task, _config(init_from=str(base)), 'virtual', tuned)
  np.testing.assert_allclose(_mean(tuned, task), 20, atol=1.5)
