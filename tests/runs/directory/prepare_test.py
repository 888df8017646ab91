"""A run folder that cannot be used: one line, and nothing of it changes."""

import errno
import fcntl
import os
import pathlib
import resource
from unittest import mock

from absl.testing import absltest
from absl.testing import parameterized
import numpy as np

from diloco_jax import config as config_lib
from diloco_jax.errors import UserError
from diloco_jax.host import heartbeat
from diloco_jax.runs import assembly
from diloco_jax.runs.directory import prepare
from diloco_jax.storage.checkpoints import Checkpoints


def files(folder):
  """Every file below a folder, with what is in it."""
  return {
    str(x.relative_to(folder)): x.read_bytes()
    for x in folder.rglob('*')
    if x.is_file()
  }


class WorkdirTest(parameterized.TestCase):
  def setUp(self):
    super().setUp()
    config = config_lib.default_config()
    config.islands = 2
    config.model.width, config.model.depth, config.model.heads = 16, 1, 2
    config.sync.fragments, config.sync.period = 2, 4
    self.run_config = config_lib.resolve(config)
    self.folder = pathlib.Path(self.create_tempdir().full_path) / 'run'

  def prepare(self):
    """Whether the folder held this run before; nobody runs there after."""
    prepared = prepare.prepare(self.run_config, self.folder)
    prepared.lock.release()
    return prepared.again

  def refusal(self):
    with self.assertRaises(UserError) as caught:
      self.prepare()
    (problem,) = caught.exception.problems
    return str(problem)

  def test_a_folder_in_use_is_refused_with_the_pid(self):
    lock = prepare.prepare(self.run_config, self.folder).lock
    before = files(self.folder)
    self.assertIn(f'going on, process {os.getpid()};', self.refusal())
    self.assertEqual(files(self.folder), before)
    lock.release()
    self.assertTrue(self.prepare())

  def test_a_run_in_this_process_holds_the_lock_until_it_ends(self):
    task = assembly.make_task(self.run_config)
    checked = prepare.check(self.run_config, self.run_config, task, self.folder)
    lock = prepare.lock_new(checked, None).lock
    before = files(self.folder)
    with self.assertRaisesRegex(UserError, 'a run that is going on'):
      prepare.lock_new(checked, None)
    self.assertEqual(files(self.folder), before)
    lock.release()
    prepare.Lock(self.folder).release()

  @parameterized.parameters('syncer', 'island_1')
  def test_a_checkpoint_of_another_run(self, who):
    self.prepare()
    others = Checkpoints(
      self.folder / 'checkpoints' / who,
      owner={'run': 'another', 'participant': who},
      keep=1,
      on_skip=self.fail,
    )
    others.save({'params': {'x': np.zeros(1)}}, {})
    before = files(self.folder)
    self.assertIn("a checkpoint of run 'another'", self.refusal())
    self.assertEqual(files(self.folder), before)

  def test_a_file_in_the_place_of_a_folder_of_checkpoints(self):
    self.prepare()
    file = self.folder / 'checkpoints' / 'island_0'
    file.write_text('mine')
    self.assertIn(f'checkpoints at {file}', self.refusal())
    self.assertEqual(file.read_text(), 'mine')

  def test_a_file_system_without_locks_is_no_run(self):
    error = OSError(errno.ENOLCK, 'No locks available')
    with mock.patch.object(fcntl, 'flock', side_effect=error):
      self.assertFalse(self.prepare())

  def test_what_is_still_ending_is_waited_for(self):
    self.prepare()
    lock = self.folder / 'run' / 'present.lock'
    with (
      lock.open('a') as others,
      mock.patch.object(heartbeat, 'WRITING_S', 0.3),
    ):
      fcntl.flock(others, fcntl.LOCK_SH)
      self.assertIn('do not end', self.refusal())
    self.assertTrue(self.prepare())

  def test_no_room(self):
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, hard))
    try:
      told = self.refusal()
    finally:
      resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    self.assertIn('make room', told)
    # With room the same command begins the run.
    self.assertFalse(self.prepare())


if __name__ == '__main__':
  absltest.main()
