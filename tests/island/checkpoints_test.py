"""What an island does not write down, and what it keeps in memory."""

import gc
import pathlib
import threading
from unittest import mock

from absl.testing import absltest
from absl.testing import parameterized
import jax
import jax.numpy as jnp
import numpy as np
import orbax.checkpoint as ocp
import pytest

from diloco_jax.island import checkpoints
from diloco_jax.island import inner_state
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.island import state as island_state
from diloco_jax.protocol.settings import Settings
from diloco_jax.storage import arrays
from diloco_jax.storage.checkpoints import Checkpoints


class KeeperTest(absltest.TestCase):
  def test_no_checkpoint_holds_what_is_no_number(self):
    settings = Settings(
      islands=1, sizes=(4,), fingerprint='', config_hash='', period=1,
      overlap=1, steps=1,
    )  # fmt: skip
    state = island_state.initial(settings, nonce='n')
    held = tuple(x._replace(anchor=m.Version(1, 0)) for x in state.held)
    machine = island_state.checkpoint(state._replace(held=held))
    for dtype in (jnp.float32, jnp.bfloat16):
      folder = pathlib.Path(self.create_tempdir().full_path)
      keeper = checkpoints.Keeper(
        Checkpoints(folder, owner={}, keep=1, on_skip=self.fail)
      )
      done, told = threading.Event(), []

      def then(ok, done=done, told=told):
        told.append(ok)
        done.set()

      wrong = {'x': jnp.full((4,), jnp.nan, dtype)}
      keeper.save(machine, wrong, None, [], then)
      self.assertTrue(done.wait(60))
      keeper.close()
      self.assertEqual(told, [False], dtype)


SHAPE = (7, 13)  # of no other array in this process
MACHINE = island_state.Checkpoint(3, 0, 3, (), (), (), (), 0, 1)


def count_alive():
  buffers = [x for x in jax.live_arrays() if x.shape == SHAPE]
  return len({x.unsafe_buffer_pointer() for x in buffers})


class CopiesTest(parameterized.TestCase):
  def setUp(self):
    super().setUp()
    gc.collect()
    gc.disable()  # Memory must come back without the cycle collector.
    self.addCleanup(gc.enable)
    self.enter_context(mock.patch.object(arrays, 'WRITERS', 1))
    self.folder = pathlib.Path(self.create_tempdir().full_path)
    self.checkpoints = Checkpoints(
      self.folder, owner={}, keep=1, on_skip=self.fail
    )
    self.params = [jnp.full(SHAPE, k, jnp.float32) for k in range(3)]
    self.inner = inner_state.InnerState(
      [x + 1 for x in self.params], checkpoints.Keeper(self.checkpoints)
    )
    self.addCleanup(delattr, self, 'params')
    self.addCleanup(delattr, self, 'inner')
    self.told = []

  def save(self, is_periodic=True):
    self.inner.save(
      MACHINE, self.params, [], self.told.append, is_periodic=is_periodic
    )

  def before_each_array(self, call):
    write = arrays.Folder._write

    def patched(*args):
      call()
      return write(*args)

    self.enter_context(mock.patch.object(arrays.Folder, '_write', patched))

  def test_the_copy_is_freed_array_by_array(self):
    alive = []
    self.before_each_array(lambda: alive.append(count_alive()))
    self.save()
    self.inner.close()
    self.assertLen(alive, 6)
    self.assertEqual(alive[0], 12)
    for written, count in enumerate([*alive, count_alive()]):
      # TensorStore lets go of an array a moment after it is written.
      self.assertLessEqual(count, 12 - written + 1)

  @parameterized.parameters(('tpu', 3), ('cpu', 0))
  @pytest.mark.integration
  def test_a_donation_cancels_a_checkpoint_that_waits_for_the_disk(
    self, backend, copies_on_device
  ):
    writing, disk = threading.Event(), threading.Event()
    self.before_each_array(lambda: (writing.set(), disk.wait(60)))
    self.save()
    self.assertTrue(writing.wait(60))
    with mock.patch.object(jax, 'default_backend', return_value=backend):
      donation = self.inner.copied()
    alive = count_alive()
    disk.set()
    self.inner.close()
    self.assertEqual(
      alive, 6 + 1 + copies_on_device
    )  # One array is being written.
    self.assertLen(donation(), 3)
    self.assertEqual((self.told, self.checkpoints.numbers), ([False], []))

  def test_a_donation_in_flight_postpones_one_periodic_checkpoint(self):
    _, payload = inner_state.to_payload(self.inner.copied()())
    self.save()
    self.assertEqual(self.told, [False])
    self.save()
    self.save(is_periodic=False)
    del payload
    self.save()
    self.inner.close()
    self.assertEqual(self.told, [False, True, True, True])

  def test_orbax_reads_a_checkpoint(self):
    self.save()
    self.inner.close()
    with ocp.StandardCheckpointer() as orbax:
      read = orbax.restore(self.folder / '1' / 'arrays')
    self.assertLen(read, 6)
    np.testing.assert_array_equal(read['2_params_2'], self.params[2])


if __name__ == '__main__':
  absltest.main()
