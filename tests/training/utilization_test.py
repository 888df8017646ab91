"""MFU: the peaks, the model FLOPs by hand, and the rows of a run."""

import itertools
import json
import pathlib
import tempfile
import threading
from unittest import mock

from absl.testing import absltest
from absl.testing import parameterized
import jax
import jax.numpy as jnp
import numpy as np
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax.config.builtin import tiny
from diloco_jax.runs import assembly
from diloco_jax.runs.corpus import preparation
from diloco_jax.training import topologies
from diloco_jax.training import utilization


class TwoLayers:
  """A user's task of two 4 x 4 matrices, with batches of two rows."""

  def __init__(self, frozen=''):
    self.is_frozen = lambda path: path == frozen

  def init(self, key):
    return {name: jax.random.normal(key, (4, 4)) for name in 'ab'}, {}

  def loss(self, params, state, batch, key, train):
    return jnp.mean((batch @ params['a'] @ params['b']) ** 2), (state, {})

  def batches(self, split, lease):
    batch = np.ones((2, 4), np.float32)
    return itertools.repeat(batch) if split == 'train' else iter([batch])


PRODUCT = 2 * 2 * 4 * 4  # The FLOPs of one of its layers.


def configure(**settings):
  config = tiny.get_config()
  config.update_from_flattened_dict(
    {path.replace('__', '.'): x for path, x in settings.items()}
  )
  return config


class PeakTest(parameterized.TestCase):
  @parameterized.parameters(
    ('TPU v4', 275),
    ('TPU v5 lite', 197),
    ('TPU v5', 459),
    ('TPU v6 lite', 918),
    ('NVIDIA A100-SXM4-80GB', 312),
    ('NVIDIA A10', 125),
    ('NVIDIA L4', 121),
    ('NVIDIA L40S', 362.05),
    ('NVIDIA H100 80GB HBM3', 989.5),
    ('NVIDIA H100 PCIe', 756.5),
    ('NVIDIA H200 NVL', 835.5),
    ('NVIDIA GB200', 2500),
  )
  def test_a_known_device(self, kind, tflops):
    self.assertAlmostEqual(utilization.device_peak(kind) / 1e12, tflops)
    self.assertEqual(utilization.device_peak(kind, 3.0), 3e12)

  def test_a_similar_name_is_unknown(self):
    mig = 'NVIDIA A100-SXM4-40GB MIG 1g.5gb'
    for kind in ('cpu', 'TPU v4 lite', 'NVIDIA A10G', 'NVIDIA RTX A4000', mig):
      self.assertIsNone(utilization.device_peak(kind), kind)

  def test_the_planned_chips_have_their_peaks(self):
    for chip in topologies.CHIPS.values():
      found = utilization.device_peak(chip.device_kind)
      self.assertEqual(found, chip.flops_per_s)


class ModelFlopsTest(parameterized.TestCase):
  @parameterized.named_parameters(
    ('plain', {'model__attention': 'xla', 'inner__optimizer': 'muon'}),
    ('unrolled_remat', {'model__attention': 'xla', 'model__remat': True}),
    ('splash', {'model__remat': True, 'model__scan': True,
                'model__loss_chunk': 64, 'inner__accumulate': 2}),
  )  # fmt: skip
  @pytest.mark.integration
  def test_the_transformer_has_the_flops_of_the_palm_formula(self, settings):
    config = configure(
      model__width=128,
      model__depth=2,
      data__sequence=256,
      data__batch=8,
      mesh__topology='v5e:2x2',
      mesh__fsdp=2,
      mesh__tensor=2,
      **settings,
    )
    run = config_lib.resolve(config)
    task = assembly.make_task(run)
    trainer = assembly.make_trainer(run, task, 4)
    found = utilization.model_flops(
      trainer, preparation.blank_batch(task), run.inner.accumulate
    )
    weights = 2 * (4 * 128**2 + 3 * 128 * run.model.mlp_width) + 128 * 256
    per_token = 6 * weights + 12 * 2 * 128 * 256
    # The backward pass of splash attention has one dot product per position.
    per_token += 0 if 'model__attention' in settings else 2 * 2 * 128
    self.assertEqual(found, 8 * 256 * per_token)

  @parameterized.parameters(('', 5), ('a', 3), ('b', 4))
  def test_only_needed_gradients_count(self, frozen, products):
    run = config_lib.resolve(configure())
    task = TwoLayers(frozen)
    trainer = assembly.make_trainer(run, task, 1)
    found = utilization.model_flops(trainer, assembly.first_batch(task), 1)
    self.assertEqual(found, products * PRODUCT)


class MeterTest(absltest.TestCase):
  def trainer(self):
    run = config_lib.resolve(configure())
    return assembly.make_trainer(run, TwoLayers(), jax.devices()[:1])

  def test_an_unknown_device_has_no_meter(self):
    self.assertIsNone(utilization.meter(self.trainer(), 1, 0.0))

  def test_a_failed_count_is_tried_once_and_raises_nothing(self):
    meter = utilization.meter(self.trainer(), 1, 1.0)
    row = {'steps': 20, 'step_time_s': 1.0}
    with mock.patch.object(
      utilization, 'model_flops', side_effect=KeyError
    ) as counted:
      self.assertEqual([meter(row), meter(row)], [{}, {}])
    counted.assert_called_once()

  @pytest.mark.integration
  def test_a_run_logs_mfu_and_counts_on_the_metrics_thread(self):
    threads, model_flops = [], utilization.model_flops

    def count(*args):
      threads.append(threading.current_thread().name)
      return model_flops(*args)

    self.enter_context(mock.patch.object(utilization, 'model_flops', count))
    workdir = pathlib.Path(self.enter_context(tempfile.TemporaryDirectory()))
    config = configure(islands=1, steps=30, mesh__peak_tflops=1e-6)
    diloco_jax.run(TwoLayers(), config, workdir=workdir)
    self.assertEqual(threads, ['metrics'])
    lines = (workdir / 'metrics/island_0.jsonl').read_text('utf-8').splitlines()
    rows = [x for x in map(json.loads, lines) if x['steps']]
    self.assertIn('mfu', rows[-1])
    for row in rows:
      if row['step'] <= utilization.UNCOUNTED_STEPS:
        self.assertNotIn('mfu', row)
      else:
        peak = 1e6 * jax.local_device_count()
        wanted = 5 * PRODUCT / row['step_time_s'] / peak
        self.assertAlmostEqual(row['mfu'] / wanted, 1, delta=1e-3)
    self.assertIn('MFU', (workdir / 'report.html').read_text('utf-8'))


if __name__ == '__main__':
  absltest.main()
