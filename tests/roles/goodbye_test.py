"""An island that must leave tells the syncer before its step or save ends."""

import threading
from unittest import mock

from absl.testing import absltest
import jax
import numpy as np
import pytest

from diloco_jax.island import event_thread
from diloco_jax.storage import checkpoints
from tests.roles import stepping


@pytest.mark.slow
class GoodbyeTest(stepping.SteppedRun):
  def come_back(self, stays):
    back = stepping.Process(self, 1)
    joining = threading.Thread(target=back.join)
    joining.start()
    self.train_until(lambda: back.island.start is not None, stays)
    joining.join()
    self.addCleanup(back.island.leave, 'the test is over')
    count = len(self.included(1))
    self.train_until(lambda: len(self.included(1)) > count + 2, stays, back)
    return back

  def test_the_goodbye_waits_for_neither_the_save_nor_the_step(self):
    stays, leaves = self.start()
    self.addCleanup(stays.island.leave, 'the test is over')
    self.train_until(lambda: len(self.included(1)) >= 2, stays, leaves)

    may_commit, commit = threading.Event(), checkpoints.Checkpoints.commit
    self.addCleanup(may_commit.set)

    def slow_commit(*args):
      may_commit.wait()
      return commit(*args)

    leaving = threading.Thread(target=leaves.island.leave, args=('terminated',))
    with mock.patch.object(checkpoints.Checkpoints, 'commit', slow_commit):
      leaving.start()
      self.train_until(lambda: self.tape('left'), stays)
      self.assertTrue(leaving.is_alive())
      may_commit.set()
      leaving.join()
    back = self.come_back(stays)
    self.assertEqual(back.restored.machine.step, leaves.steps)

    # The loop of this incarnation is busy, and does not call the island.
    with mock.patch.object(event_thread, 'GOODBYE_S', 0.0):
      back.reason_to_leave = 'terminated'
      self.train_until(lambda: len(self.tape('left')) == 2, stays)
    back.step()
    self.assertTrue(back.island.should_stop)
    self.assertEqual(back.island.stop_reason, 'terminated')
    last = self.come_back(stays)
    self.assertEqual(last.restored.machine.step, back.steps)
    jax.tree.map(
      np.testing.assert_array_equal,
      last.taken['optimizer'],
      back.extras[back.steps]['optimizer'],
    )


if __name__ == '__main__':
  absltest.main()
