"""A user's own training loop as an island, and the same as a task."""

import difflib
import os
import pathlib
import sys
import threading
from unittest import mock

from absl.testing import absltest
import jax
import numpy as np
import pytest

from diloco_jax import config as config_lib
from diloco_jax.host.clock import RealClock
from diloco_jax.roles.syncer import Syncer
from diloco_jax.runs import assembly
from diloco_jax.runs.directory import discovery
from diloco_jax.transport import grpc
from experiments import in_process
from tests import run_folder

pytestmark = pytest.mark.integration

ROOT = pathlib.Path(__file__).resolve().parents[1]
FOLDER = ROOT / 'experiments' / 'bring_your_own'
TOKEN = 'right'


def imported(name):
  with mock.patch.object(sys, 'path', [str(FOLDER), *sys.path]):
    return __import__(name)


def lines_of(name):
  return (FOLDER / name).read_text('utf-8').splitlines()


class DiffTest(absltest.TestCase):
  def test_four_lines_are_added_and_one_changed(self):
    diff = [
      line
      for line in difflib.ndiff(
        lines_of('digits_loop.py'), lines_of('digits_island.py')
      )
      if line[0] in '+-'
    ]
    changed = sum(line[0] == '-' for line in diff)
    self.assertLessEqual(changed, 1)
    self.assertLessEqual(len(diff) - 2 * changed, 4)

  def test_the_page_shows_the_difference_as_it_is(self):
    diff = difflib.unified_diff(
      lines_of('digits_loop.py'), lines_of('digits_island.py'), n=1, lineterm=''
    )
    shown = '\n'.join(line for line in list(diff)[2:])
    self.assertIn(shown, (ROOT / 'docs' / 'loops.md').read_text('utf-8'))


class SameResultTest(absltest.TestCase):
  """Lock step and one fragment, so that nothing depends on who is faster."""

  def setUp(self):
    super().setUp()
    self.task = imported('task').DigitsTask()
    config = imported('task').get_config()
    config.steps = 40
    config.metrics.tensorboard = False
    self.run_config = config_lib.resolve(config)

  def trained_by_loops(self):
    """Θ after the loops of two islands, each in a thread of this process."""
    run = self.run_config
    folder = pathlib.Path(self.create_tempdir().full_path)
    planned = assembly.layout(run, assembly.param_shapes(self.task, run.seed))
    run_folder.make(planned.run, folder)
    endpoint = grpc.serve('127.0.0.1:0', TOKEN)
    clock = RealClock(discovery.started_wall_s(folder))
    syncer = Syncer(
      planned, self.task, workdir=folder, endpoint=endpoint, clock=clock
    )
    environment = {'SYNCER': endpoint.address, 'TOKEN': TOKEN}
    train = imported('digits_island').train
    with mock.patch.dict(os.environ, environment):
      roles = [threading.Thread(target=syncer.run)]
      roles += [threading.Thread(target=train, args=(k,)) for k in range(2)]
      for thread in roles:
        thread.start()
      for thread in roles:
        thread.join()
    return syncer.final_parameters()

  def test_a_loop_gives_what_the_framework_gives(self):
    ours = in_process.run_in_threads(self.task, self.run_config, evaluate=False)
    theirs = self.trained_by_loops()
    start = assembly.start_params(self.task, self.run_config.seed)
    for got, want, first in zip(
      *map(jax.tree.leaves, (theirs, ours.params, start)), strict=True
    ):
      np.testing.assert_allclose(got, want, atol=2e-5)
      self.assertGreater(np.abs(got - first).max(), 0.01)


if __name__ == '__main__':
  absltest.main()
