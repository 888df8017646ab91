"""What an accelerator does otherwise than a CPU, on the first one there is.

  TEST_PLATFORMS=cuda python -m pytest -m accelerator   # or tpu

There the host's memory is not the device's, steps are in flight while the host
goes on, and a donated buffer is written to at once.
"""

import os
from unittest import mock

from absl.testing import absltest
from absl.testing import parameterized
import jax
import jax.numpy as jnp
import numpy as np
import pytest

from diloco_jax import algorithm as A
from diloco_jax import config as config_lib
from diloco_jax.data.samples import Lease
from diloco_jax.island.exchange.moving import on_host
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.settings import REBASE
from diloco_jax.runs import assembly
from diloco_jax.storage import named
from diloco_jax.transport import base as transport
from tests.island.exchanges import Fragments

STEPS = 5
VERSION = m.Version(1, 1)


def make_trainer(device):
  config = config_lib.default_config()
  config.data.sequence, config.data.batch = 32, 4
  config.inner.warmup_steps = 1
  run = config_lib.resolve(config)
  task = assembly.make_task(run)
  trainer = assembly.make_trainer(run, task, [device])
  return trainer, task.batches('train', Lease(0, 1, 0, -1))


@pytest.mark.accelerator
class AcceleratorTest(parameterized.TestCase):
  def setUp(self):
    super().setUp()
    self.device = jax.devices()[0]
    if self.device.platform == 'cpu':
      self.skipTest('no accelerator: set TEST_PLATFORMS to cuda or tpu')

  def make_fragments(self, params, upload, offload=False):
    """One fragment, whose anchor is `params`."""
    partition = A.partition(params, 1)
    shardings = jax.tree.map(lambda x: x.sharding, params)
    fragments = Fragments(
      partition, alpha=0.0, upload=upload, download='f32',
      shardings=shardings, offload=offload,
    )  # fmt: skip
    fragments.take_up([jax.device_get(partition.take(params, 0))])
    return fragments

  def test_the_inner_step_is_that_of_a_cpu(self):
    with jax.default_matmul_precision('highest'):
      losses = []
      for device in (self.device, jax.devices('cpu')[0]):
        trainer, batches = make_trainer(device)
        params, own = trainer.init(), []
        for _, batch in zip(range(STEPS), batches, strict=False):
          params, loss = trainer.step(params, batch)
          own.append(float(loss))
        losses.append(own)
    # Both start from the same draws; sums are taken in other orders.
    np.testing.assert_allclose(*losses, rtol=1e-3)

  @parameterized.parameters('f32', 'bf16', 'int8', 'int4')
  def test_a_contribution_is_encoded_as_on_the_host(self, codec):
    trainer, batches = make_trainer(self.device)
    params = trainer.init()
    fragments = self.make_fragments(params, codec)
    params, _ = trainer.step(params, next(batches))
    local = jax.device_get(fragments.partition.take(params, 0))
    fragments.capture(params, 0, m.CaptureId(1, 1))
    # This step donates what the island goes on with, not what was captured.
    trainer.step(params, next(batches))
    payload, healthy = fragments.delta(m.CaptureId(1, 1))
    self.assertTrue(healthy)
    anchor = fragments.anchors[0]
    delta = {name: anchor[name] - x for name, x in local.items()}
    with jax.default_device(jax.devices('cpu')[0]):
      wanted = A.decode(A.encode(delta, codec))
    got = A.decode(
      A.from_buffers(fragments.partition.specs(0), codec, payload.buffers)
    )
    for name, x in wanted.items():
      top = float(np.abs(x).max())
      # A value on the edge between two codes may go to either.
      step = {'int8': top / 127, 'int4': top / 7}.get(codec, 0.0)
      np.testing.assert_allclose(
        np.asarray(got[name]), np.asarray(x), atol=step * 1.01, rtol=1e-6
      )

  @parameterized.parameters(False, True)
  def test_adoption_while_a_step_is_in_flight(self, offload):
    """Nothing is lost, and the next step may write where it adopted."""
    trainer, batches = make_trainer(self.device)
    params = trainer.init()
    fragments = self.make_fragments(params, 'f32', offload)
    anchor = on_host(fragments.anchors[0])
    theta = {name: x + np.float32(0.5) for name, x in anchor.items()}
    payload = transport.Payload('f32', A.to_buffers(A.encode(theta, 'f32')))
    params, _ = trainer.step(params, next(batches))
    before = jax.tree.map(jnp.copy, params)
    digest = A.tree_digest(theta)
    self.assertTrue(fragments.stage(0, VERSION, digest, REBASE, None, payload))
    adopted = fragments.adopt(params, 0, VERSION)
    after = jax.device_get(jax.tree.map(jnp.copy, adopted))
    jax.tree.map(
      lambda x, y: np.testing.assert_allclose(
        y, np.asarray(x) + 0.5, atol=1e-6
      ),
      before,
      after,
    )
    trainer.step(adopted, next(batches))
    self.assertTrue(all(x.is_deleted() for x in jax.tree.leaves(adopted)))
    for name, x in fragments.anchors[0].items():
      np.testing.assert_array_equal(x, theta[name])
      if offload:
        self.assertEqual(x.sharding.memory_kind, 'pinned_host')

  def test_a_copy_beyond_the_limit_of_pinned_memory_is_a_numpy_array(self):
    if self.device.platform != 'gpu':
      self.skipTest('only GPUs have this limit')
    x = jax.device_put(np.arange(1 << 20, dtype=np.float32), self.device)
    self.assertEqual(named.copy(x).sharding.memory_kind, 'pinned_host')
    with mock.patch.dict(os.environ, XLA_PJRT_GPU_HOST_MEMORY_LIMIT_GB='0.001'):
      copy = named.copy(x)
    self.assertIsInstance(copy, np.ndarray)
    np.testing.assert_array_equal(copy, x)

  def test_what_waits_for_an_adoption_takes_nothing_of_the_device(self):
    trainer, _ = make_trainer(self.device)
    params = trainer.init()
    taken = {}
    for offload in (False, True):
      fragments = self.make_fragments(params, 'f32', offload)
      theta = on_host(fragments.anchors[0])
      payload = transport.Payload('f32', A.to_buffers(A.encode(theta, 'f32')))
      jax.block_until_ready(params)
      before = self.device.memory_stats()['bytes_in_use']
      digest = A.tree_digest(theta)
      self.assertTrue(
        fragments.stage(0, VERSION, digest, REBASE, None, payload)
      )
      taken[offload] = self.device.memory_stats()['bytes_in_use'] - before
    size = sum(x.nbytes for x in theta.values())
    self.assertGreaterEqual(taken[False], size)
    self.assertLess(taken[True], size / 2)


if __name__ == '__main__':
  absltest.main()
