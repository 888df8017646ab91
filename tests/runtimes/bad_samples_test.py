"""Whole runs survive a sample that holds NaN, and fail if they diverge."""

import math

import numpy as np
import pytest

import diloco_jax
from diloco_jax.data import samples
from diloco_jax.telemetry import samples as ledger
from diloco_jax.training import skipping
from tests.runtimes.threads_test import FailingTask
from tests.runtimes.threads_test import LineTask
from tests.runtimes.threads_test import make_config

LEASE = samples.Lease(lane=0, lanes=2, begin=32, end=40)  # Step 5 of island 0.


class PoisonedTask(LineTask):
  def __init__(self):
    xs = np.random.default_rng(0).normal(size=(4000, 2)).astype(np.float32)
    self.source = [
      {'x': x, 'y': x[0], 'id': np.int32(k)} for k, x in enumerate(xs)
    ]
    bad = next(self.batches('train', LEASE))['id'][3]
    self.source[bad]['y'] = np.float32('nan')

  def batches(self, split, lease):
    if split == 'test':
      return super().batches(split, lease)
    return samples.Batches(self.source, 8, lease, 0)


@pytest.mark.integration
@pytest.mark.parametrize('runtime', ['threads', 'virtual'])
def test_the_batch_is_skipped_named_and_counted(runtime, tmp_path, capsys):
  config = make_config(steps=24, data__batch=8)
  result = diloco_jax.run(PoisonedTask(), config, runtime, tmp_path)
  summary = result.summary
  assert (summary['status'], summary['faults']) == ('ok', [])
  assert (summary['steps_skipped'], summary['tokens_repeated']) == (1, 0)
  assert math.isfinite(summary['eval_loss'])
  assert summary['evaluated_step'] == summary['global_step']
  (row,) = (x for x in result.history['island_0'] if 'skipped' in x)
  assert row['skipped'] == [{'step': 5, 'samples': [list(LEASE)]}]
  assert row['steps'] == 1 or math.isfinite(row['loss'] + row['grad_norm'])
  (spent,) = ledger.Reading(result.tape).accounts[0, 1].after(4).cut(5)[0]
  assert (spent.begin, spent.end) == (LEASE.begin, LEASE.end)
  assert f'step 5 (the samples of {LEASE})' in capsys.readouterr().err
  assert 'Skipped steps' in (tmp_path / 'report.html').read_text()


def test_divergence_fails_a_run_in_virtual_time():
  with pytest.raises(skipping.DivergedError, match=r'step 15 .* diverged'):
    diloco_jax.run(FailingTask(5), make_config(), 'virtual')


def test_divergence_in_the_last_steps_fails_the_run():
  config = make_config(steps=6, inner__lr=1e30)
  summary = diloco_jax.run(LineTask(), config, 'virtual').summary
  assert (summary['status'], summary['eval_loss']) == ('failed', None)
