"""Islands in threads, each on several devices of one machine."""

import json
import os
import pathlib
import subprocess

from absl.testing import absltest
import pytest

from tests.cli import train_test


@pytest.mark.slow
class MeshesTest(absltest.TestCase):
  def test_each_island_has_its_part_of_the_devices(self):
    """As on a machine with TPUs, where one process has all chips."""
    workdir = pathlib.Path(self.create_tempdir().full_path) / 'run'
    done = subprocess.run(
      train_test.command(
        workdir, '--config.launch.runtime=threads', '--config.islands=2',
        '--config.mesh.data=1', '--config.mesh.fsdp=2',
        '--config.sync.upload=int4', '--config.steps=60',
        '--config.sync.stop=rounds',  # The merges do not depend on the speed.
      ),
      cwd=train_test.ROOT, capture_output=True, text=True, check=False,
      env={
        **os.environ,
        'XLA_FLAGS': os.environ.get('XLA_FLAGS', '')
        + ' --xla_force_host_platform_device_count=4',
      },
    )  # fmt: skip
    self.assertEqual(done.returncode, 0, done.stderr)
    summary = json.loads((workdir / 'summary.json').read_text())
    self.assertEqual(summary['status'], 'ok')
    self.assertGreater(summary['merges'], 10)
    self.assertIsNotNone(summary['eval_loss'])
    # Threads report their progress like processes, and each event only once.
    self.assertEqual(done.stderr.count('] island 1 joined'), 1, done.stderr)
    self.assertRegex(done.stderr, r'\] step \d+/60 loss \d')


if __name__ == '__main__':
  absltest.main()
