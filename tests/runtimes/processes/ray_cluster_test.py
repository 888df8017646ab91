"""Runs on a real Ray cluster of several nodes, all on this machine."""

import importlib.util
import os
import pathlib
import signal
import subprocess
import sys
import unittest

from absl.testing import absltest
import pytest

from tests.cli import train_test
from tests.runtimes.processes import multihost_test

NODES = pathlib.Path(__file__).with_name('ray_nodes.py')


def parent(pid):
  stat = pathlib.Path(f'/proc/{pid}/stat').read_text()
  return int(stat.rpartition(')')[2].split()[1])


def merged(run, island, incarnation=1, since=0):
  """Whether work of an incarnation is in a merge after the first `since`."""
  return any(
    tuple(x[:2]) == (island, incarnation)
    for line in run.lines('merge')[since:]
    for x in line['inputs']
  )


NEEDS_RAY = unittest.skipIf(
  importlib.util.find_spec('ray') is None, 'needs the extra ray'
)


@pytest.mark.slow
@NEEDS_RAY
class LocalRayTest(absltest.TestCase):
  def test_one_command_starts_ray_trains_and_stops_it(self):
    run = train_test.Running(
      self, *train_test.FLAGS, '--config.launch.runtime=ray',
      '--config.islands=1', '--config.steps=200',
    )  # fmt: skip
    code, output = run.finish()
    self.assertEqual(code, 0, output)
    self.assertEqual(run.summary()['status'], 'ok')
    self.assertTrue((run.workdir / 'model').is_dir())


@pytest.mark.slow
@NEEDS_RAY
class RayTest(absltest.TestCase):
  def setUp(self):
    super().setUp()
    self.nodes = subprocess.Popen(
      [sys.executable, NODES], stdin=subprocess.PIPE, stdout=subprocess.PIPE,
      text=True,
    )  # fmt: skip
    self.addCleanup(self.nodes.communicate)  # its stdin closes: it ends
    self.address = self.nodes.stdout.readline().strip()

  def tell(self, line):
    self.nodes.stdin.write(f'{line}\n')
    self.nodes.stdin.flush()
    return self.nodes.stdout.readline().strip()

  def start(self, *flags):
    return train_test.Running(
      self, *train_test.FLAGS, '--config.launch.runtime=ray',
      f'--config.launch.ray_address={self.address}', '--config.islands=2',
      '--config.steps=100000', *flags,
    )  # fmt: skip

  def stop(self, run):
    run.process.send_signal(signal.SIGINT)
    code, output = run.finish()
    self.assertEqual(code, 130, output)
    return run.summary()

  def raylet(self, run, island):
    """Of the node that an island is on."""
    return parent(parent(run.pid('island', island)))

  @pytest.mark.extended
  def test_nodes_come_and_go_and_the_syncer_dies(self):
    self.tell('add 1')
    self.tell('add 1')
    run = self.start('--config.sync.islands_max=3')
    multihost_test.wait_until(run, lambda: merged(run, 0) and merged(run, 1))
    self.assertNotEqual(self.raylet(run, 0), self.raylet(run, 1))

    # Capacity that appears becomes an island; there is room for one more.
    self.tell('add 2')
    multihost_test.wait_until(run, lambda: merged(run, 2))

    # A node is lost: its island comes back on another one.
    lost = self.raylet(run, 1)
    self.tell(f'lose {lost}')
    multihost_test.wait_until(run, lambda: merged(run, 1, 2))
    self.assertEqual(self.raylet(run, 1), self.raylet(run, 2))

    # The syncer's actor dies, and its process with it.
    os.kill(parent(run.pid('syncer', 0)), signal.SIGKILL)
    multihost_test.wait_until(run, lambda: run.lines('recovered'))
    count = len(run.lines('merge'))
    multihost_test.wait_until(run, lambda: merged(run, 0, since=count))

    summary = self.stop(run)
    kinds = sorted((x['kind'], x['target']) for x in summary['faults'])
    self.assertEqual(kinds, [('death', 'island_1'), ('death', 'syncer')])
    # No fragment fell behind: each goes on from its last merge, whose count
    # it keeps in the new incarnation.
    (recovered,) = run.lines('recovered')
    before = [x for x in run.lines('merge') if x['t_s'] < recovered['t_s']]
    newest = {x['fragment']: x['version'][1] for x in before}
    for line in run.lines('merge')[len(before) :]:
      self.assertGreaterEqual(line['version'][1], newest[line['fragment']])

  @pytest.mark.extended
  def test_an_island_of_two_processes_comes_back_whole(self):
    self.tell('add 2')
    self.tell('add 2')
    run = self.start(
      '--config.mesh.processes=2', '--config.data.batch=4',
      '--config.mesh.fsdp=2',
    )  # fmt: skip
    multihost_test.wait_until(run, lambda: merged(run, 0) and merged(run, 1))
    self.assertNotEqual(self.raylet(run, 0), self.raylet(run, 1))
    os.kill(multihost_test.processes_of(run)[1]['pid'], signal.SIGKILL)
    multihost_test.wait_until(run, lambda: merged(run, 1, 2))
    summary = self.stop(run)
    self.assertLen(multihost_test.processes_of(run), 4)
    (fault,) = summary['faults']
    self.assertEqual((fault['kind'], fault['target']), ('death', 'island_1'))


if __name__ == '__main__':
  absltest.main()
