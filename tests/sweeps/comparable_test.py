"""The runs of a sweep read the same held-out data, whatever their batches."""

import jax
import numpy as np
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax.config.builtin import tiny
from diloco_jax.errors import UserError
from diloco_jax.runs import assembly
from diloco_jax.runs.corpus import held_out
from tests.comparisons import regression

pytestmark = pytest.mark.integration
HELD_OUT = regression.batch_of(99, rows=64)


class Task(regression.Task):
  def __init__(self, config):
    self.rows = config.data.batch
    if self.rows == 13:
      raise ValueError('no such batch')

  def batches(self, split, lease):
    if split == 'train':
      return super().batches(split, lease)
    starts = range(0, 64, self.rows)
    return [
      jax.tree.map(lambda x, k=k: x[k : k + self.rows], HELD_OUT)
      for k in starts
    ]


def sweep(folder, grid):
  config = regression.config_of({
    'islands': 2, 'steps': 4, 'sync.period': 2, 'sync.fragments': 1, 'inner.lr': 1e-12,
    'metrics.eval_tokens': 20, 'metrics.final_eval_tokens': 20,
  })  # fmt: skip
  return diloco_jax.sweep(config, folder, grid=grid, task=Task, baseline=False)


def test_a_factory_with_unequal_batches_reads_everything(tmp_path):
  rows = sweep(tmp_path, {'data.batch': [8, 13, 16]})
  first, second = (x['eval_loss'] for x in rows if x['eval_loss'])
  assert first == pytest.approx(second, rel=1e-5)


def test_a_limit_in_such_a_grid_is_refused(tmp_path):
  with pytest.raises(UserError, match='unequal batches'):
    sweep(tmp_path, {'data.batch': [8, 16], 'metrics.final_eval_tokens': [20]})


def test_the_sample_of_built_in_data_does_not_depend_on_the_batch():
  def rows(batch):
    config = tiny.get_config()
    config.data.batch = batch
    sample = held_out.choose(
      assembly.make_task(config_lib.resolve(config)), 700
    )
    assert sample.capped
    return np.concatenate(
      [x['tokens'][x['mask'].any(1)] for x in sample.batches()]
    )

  np.testing.assert_array_equal(rows(3), rows(32))
