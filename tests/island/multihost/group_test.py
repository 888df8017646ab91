"""An island of two processes does what an island of one does.

Processes of their own, as the number of devices is settled when jax starts: one
with one device, one with four forced devices on a mesh of fsdp and tensor axes
whose exchange is offloaded to the host's pinned memory, and two with two each
that make the same mesh. All train six steps from a state of the host, adopt by overwriting and
by rebasing, capture, put anchors back, save a checkpoint and give their inner
state away. What this proves: losses, pseudo-gradient, inner state and checkpoint
are the same up to the order of sums. What it does not: anything of real
accelerators, or of the protocol around it, for which see `launch/`.
"""

import os
import pathlib
import socket
import subprocess

from absl.testing import absltest
import numpy as np
import pytest

from tests import companions

pytestmark = pytest.mark.integration

COMPANION = pathlib.Path(__file__).with_name('gang_companion.py')
ROOT = pathlib.Path(__file__).parents[3]


def start(devices, *args):
  path = os.pathsep.join(
    filter(None, [str(ROOT), os.environ.get('PYTHONPATH', '')])
  )
  return subprocess.Popen(
    companions.command(COMPANION, *args),
    env={
      **os.environ,
      'JAX_PLATFORMS': 'cpu',
      'XLA_FLAGS': os.environ.get('XLA_FLAGS', '')
      + f' --xla_force_host_platform_device_count={devices}',
      # Compiling is nearly all of the time.
      'JAX_DISABLE_MOST_OPTIMIZATIONS': '1',
      'PYTHONPATH': path,
    },
    stdout=subprocess.PIPE,
    stderr=subprocess.STDOUT,
    text=True,
  )


class GangTest(absltest.TestCase):
  @classmethod
  def setUpClass(cls):
    super().setUpClass()
    folder = pathlib.Path(absltest.get_default_test_tmpdir()) / 'gang'
    folder.mkdir(parents=True)
    with socket.create_server(('127.0.0.1', 0)) as server:
      coordinator = f'127.0.0.1:{server.getsockname()[1]}'
    started = [
      start(1, folder / 'one.npz'),
      start(4, folder / 'four.npz'),
      start(2, folder / 'two.npz', 0, coordinator),
      start(2, folder / 'two.npz', 1, coordinator),
    ]
    failures = []
    for process in started:
      told, _ = process.communicate(timeout=300)
      failures += [told] if process.returncode else []
    assert not failures, '\n'.join(failures)
    cls.one = dict(np.load(folder / 'one.npz'))
    cls.others = {
      name: dict(np.load(folder / f'{name}.npz')) for name in ('four', 'two')
    }

  def test_the_losses_are_the_same(self):
    losses = self.one['losses']
    self.assertGreater(np.ptp(losses), 0.01)  # or equal ones say nothing
    for name, other in self.others.items():
      with self.subTest(name):
        np.testing.assert_allclose(other['losses'], losses, rtol=2e-4)

  def test_what_leaves_the_island_is_the_same(self):
    kinds = {name.partition('/')[0] for name in self.one}
    self.assertEqual(kinds, {'losses', 'delta', 'donated', 'params', 'extra'})
    for which, other in self.others.items():
      self.assertEqual(self.one.keys(), other.keys())
      for name, value in self.one.items():
        with self.subTest(f'{which} {name}'):
          np.testing.assert_allclose(other[name], value, rtol=2e-3, atol=2e-5)


if __name__ == '__main__':
  absltest.main()
