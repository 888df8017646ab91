"""Fragments with slices of sharded tensors, at a step boundary."""

import json
import os
import pathlib
import subprocess

from absl.testing import absltest
import pytest

from tests import companions

pytestmark = pytest.mark.integration

COMPANION = pathlib.Path(__file__).with_name('slices_companion.py')


class ShardedSlicesTest(absltest.TestCase):
  def test_slices_move_without_communication_or_compilation(self):
    done = subprocess.run(
      companions.command(COMPANION),
      env={**os.environ, 'PYTHONPATH': str(COMPANION.parents[3])},
      capture_output=True,
      text=True,
      check=False,
      timeout=300,
    )
    self.assertEqual(done.returncode, 0, done.stderr)
    self.assertEqual(
      json.loads(done.stdout.splitlines()[-1]),
      {
        'split': ['embed', 'layers/w'],
        'collectives': [],
        'compiled': 0,
        'captured': True,
        'adopted': True,
        'in_place': True,
      },
    )


if __name__ == '__main__':
  absltest.main()
