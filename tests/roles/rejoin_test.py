"""An island leaves and comes back, in each of the three ways."""

import threading

from absl.testing import absltest
import jax
import jax.numpy as jnp
import numpy as np
import pytest

from diloco_jax import algorithm as A
from diloco_jax.protocol import messages as m
from diloco_jax.storage import named
from tests.roles.stepping import Process
from tests.roles.stepping import SteppedRun

pytestmark = pytest.mark.integration


def terminate(process):
  process.island.leave('terminated')


def spoil(process):
  """Its parameters are no numbers from here on."""
  process.params = jax.tree.map(lambda x: x * jnp.nan, process.params)
  while not process.island.should_stop:
    process.step()


class RejoinTest(SteppedRun):
  def leave_and_come_back(self, *, from_checkpoint, go=terminate, **limits):
    stays, leaves = self.start(**limits)
    self.addCleanup(stays.island.leave, 'the test is over')
    self.train_until(lambda: len(self.included(1)) >= 6, stays, leaves)
    go(leaves)
    merges = len(self.tape('merge'))
    self.train_until(lambda: len(self.tape('merge')) >= merges + 6, stays)
    last = {}  # fragment -> the newest step of island 1 that is merged
    for line in self.included(1):
      step = next(x[6] for x in line['inputs'] if x[0] == 1)
      last[line['fragment']] = step
    back = Process(self, 1, from_checkpoint=from_checkpoint)
    joining = threading.Thread(target=back.join)
    joining.start()
    # A donor answers at a boundary: the other one has to go on.
    self.train_until(lambda: back.island.start is not None, stays)
    index = stays.trainer.state.step
    joining.join()
    self.addCleanup(back.island.leave, 'the test is over')
    self.check(index, back, max(last.values()))
    # And it is merged again.
    count = len(self.included(1))
    self.train_until(lambda: len(self.included(1)) > count, stays, back)
    newest = self.included(1)[-1]
    (entry,) = [x for x in newest['inputs'] if x[0] == 1]
    self.assertEqual(entry[1], 2)  # its incarnation
    return stays, leaves, back

  def check(self, index, back, newest_step):
    """What holds of every way back; `index`: of one that never left."""
    start = back.island.start
    # The learning rate goes on at the run's global step, as for an island that
    # never left; the toy's steps leave rounds no time, so that global steps
    # may fall behind inner ones, and those of a busy machine far behind.
    self.assertBetween(start.global_step, 1, self.syncer.state.global_step)
    self.assertLessEqual(start.global_step, index + 2 * 4)
    # Samples up to the newest merged step are spent, those after it are not.
    batch = self.run_config.data.batch
    self.assertEqual(start.samples.begin, newest_step * batch)
    # Anchors are the syncer's, by the digests on its tape.
    made = {
      (x['fragment'], tuple(x['version'])): x['digest']
      for x in self.tape('merge')
    }
    for p, (held, anchor) in enumerate(
      zip(back.held, back.anchors, strict=True)
    ):
      digest = made[p, tuple(held.anchor)]
      self.assertEqual(held.digest, digest)
      self.assertEqual(A.tree_digest(anchor), digest)

  def assert_equal_trees(self, one, other):
    jax.tree.map(np.testing.assert_array_equal, one, other)

  def test_from_its_own_checkpoint(self):
    _, leaves, back = self.leave_and_come_back(
      from_checkpoint=True, checkpoint_age_periods=1e6
    )
    self.assertEqual(back.island.entry, m.OWN_CHECKPOINT)
    last = max(leaves.extras)
    self.assertEqual(back.restored.machine.step, last)
    self.assertEqual(back.restored.machine.incarnation, 1)
    expected = named.named(leaves.extras[last])
    restored = named.named(back.restored.extra)
    self.assertEqual(restored.keys(), expected.keys())
    for name, value in expected.items():
      np.testing.assert_array_equal(restored[name], value, name)
    self.assert_equal_trees(back.taken['optimizer'],
                            leaves.extras[last]['optimizer'])  # fmt: skip

  def test_with_the_inner_state_of_a_peer(self):
    stays, _, back = self.leave_and_come_back(from_checkpoint=False)
    self.assertEqual(back.island.entry, m.PEER_STATE)
    (donated,) = self.tape('donated')
    self.assertEqual((donated['donor'], donated['island']), (0, 1))
    given = stays.extras[donated['donor_step']]
    self.assert_equal_trees(back.taken['optimizer'], given['optimizer'])

  def test_a_checkpoint_that_is_too_old_gives_way_to_a_peer(self):
    _, _, back = self.leave_and_come_back(
      from_checkpoint=True, checkpoint_age_periods=0.5
    )
    self.assertEqual(back.island.entry, m.PEER_STATE)

  def test_one_whose_values_are_no_numbers_comes_back_with_good_ones(self):
    # It may have a checkpoint: what it wrote on leaving would be worthless.
    _, leaves, back = self.leave_and_come_back(from_checkpoint=True, go=spoil)
    self.assertEqual(leaves.island.stop_reason, 'unhealthy')
    self.assertEqual(back.island.entry, m.PEER_STATE)
    for leaf in jax.tree.leaves((back.params, back.trainer.extra)):
      self.assertTrue(np.isfinite(np.asarray(leaf, np.float32)).all())

  def test_with_parameters_alone(self):
    _, _, back = self.leave_and_come_back(from_checkpoint=False, donors_max=0)
    self.assertEqual(back.island.entry, m.PARAMETERS_ONLY)
    self.assertEmpty(self.tape('donated'))


if __name__ == '__main__':
  absltest.main()
