"""The verb `syncer`: nobody but islands that come from elsewhere."""

import os
import signal
import time

from absl.testing import absltest
import pytest

from tests.cli import train_test


def wait_until(run, condition):
  deadline = time.monotonic() + train_test.TIMEOUT_S
  while not condition():
    if run.process.poll() is not None or time.monotonic() > deadline:
      raise AssertionError(run.finish()[1])
    time.sleep(0.2)


class ServingTest(absltest.TestCase):
  @pytest.mark.extended
  def test_islands_join_one_shard(self):
    self.check_islands_join_and_train_to_the_end(shards=1)

  @pytest.mark.slow
  @pytest.mark.extended
  def test_islands_join_two_shards(self):
    self.check_islands_join_and_train_to_the_end(shards=2)

  def check_islands_join_and_train_to_the_end(self, shards):
    run = train_test.Running(
      self, *train_test.FLAGS, '--config.islands=2', f'--config.steps={400 * shards}',
      f'--config.sync.shards={shards}', '--config.checkpoint.every_s=1.0',
      verb='syncer',
    )  # fmt: skip
    folders = [run.workdir, *(run.workdir / 'shards' / '1',) * (shards - 1)]
    for folder in folders:
      wait_until(run, (folder / 'syncer.address').exists)
    islands = [run.join(shards) for _ in range(2)]
    if shards > 1:
      wait_until(run, lambda: len(run.lines('merge')) > 20)
      os.kill(run.pid('syncer', 1), signal.SIGKILL)
    code, output = run.finish()
    self.assertEqual(code, 0, output)
    for island in islands:
      told, _ = island.communicate(timeout=train_test.TIMEOUT_S)
      self.assertEqual(island.returncode, 0, told)
    self.assertIn('islands join it by', output)
    summary = run.summary()
    self.assertEqual(summary['status'], 'ok')
    self.assertEqual(
      [x['target'] for x in summary['faults']], ['syncer_1'] * (shards - 1)
    )
    self.assertTrue((run.workdir / 'model').is_dir())


if __name__ == '__main__':
  absltest.main()
