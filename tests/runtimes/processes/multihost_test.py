"""An island of several processes, started and brought back by the launcher."""

import json
import os
import signal
import time
from unittest import mock

from absl.testing import absltest
from absl.testing import parameterized
import jax
import pytest

from diloco_jax import config as config_lib
from diloco_jax.errors import UserError
from diloco_jax.runs import assembly
from tests.cli import train_test


class MeshTest(parameterized.TestCase):
  """Checked by the launcher, whose devices are those of each process."""

  @parameterized.parameters(
    (
      dict(tensor=3),
      'mesh: got data=-1 x fsdp=1 x tensor=3',
      'the {} devices of an island',
    ),
    (dict(data=1), 'mesh: got data=1 x fsdp=1', 'the {} devices of an island'),
    (dict(), 'data.batch: got 3', 'a multiple of {}'),
  )
  def test_what_does_not_fit_is_one_line(self, sizes, got, expected):
    config = config_lib.default_config()
    config.model.width, config.model.depth, config.model.heads = 16, 1, 2
    config.data.batch = 4 if sizes else 3
    config.mesh.processes = 2
    config.mesh.update(sizes)
    run = config_lib.resolve(config)
    with self.assertRaises(UserError) as caught:
      assembly.check_gangs(run, assembly.make_task(run))
    (line,) = str(caught.exception).splitlines()
    self.assertIn(got, line)
    self.assertIn(expected.format(2 * jax.local_device_count()), line)


def wait_until(run, condition):
  deadline = time.monotonic() + train_test.TIMEOUT_S
  while not condition():
    if run.process.poll() is not None or time.monotonic() > deadline:
      raise AssertionError(f'it never came; see {run.workdir}')
    time.sleep(0.2)


def is_merged(run, incarnation):
  """Whether work of this incarnation of island 1 is in a merge."""
  return any(
    tuple(x[:2]) == (1, incarnation)
    for line in run.lines('merge')
    for x in line['inputs']
  )


def has_checkpoint(run):
  tape = train_test.rows(run.workdir / 'tape' / 'island_1.jsonl')
  return any(x['kind'] == 'checkpoint' for x in tape)


def processes_of(run):
  """The rows of island 1 in the table of processes."""
  table = json.loads((run.workdir / 'processes.json').read_text())
  return [x for x in table if (x['role'], x['index']) == ('island', 1)]


class GangTest(absltest.TestCase):
  @pytest.mark.slow
  def test_one_process_is_killed_and_its_island_comes_back_whole(self):
    """Two islands, the second of two processes with two devices each.

    The syncer has two shards: followers know nothing of them. A third place
    stays empty, and owns no data.
    """
    flags = os.environ.get('XLA_FLAGS', '')
    flags += ' --xla_force_host_platform_device_count=2'
    self.enter_context(mock.patch.dict(os.environ, XLA_FLAGS=flags))
    run = train_test.Running(
      self, *train_test.FLAGS, '--config.islands=2', '--config.steps=100000',
      '--config.launch.unequal=1.mesh.processes=2,1.mesh.fsdp=4,1.data.batch=4',
      '--config.sync.quorum=2', '--config.checkpoint.every_s=1.0',
      '--config.sync.shards=2', '--config.sync.islands_max=3',
      '--config.sync.limits.checkpoint_age_periods=1e6',
      '--config.launch.step_floor_ms=80',  # The restart gets the cores.
    )  # fmt: skip
    wait_until(run, lambda: is_merged(run, 1) and has_checkpoint(run))
    table = processes_of(run)
    self.assertLen(table, 2)
    os.kill(table[1]['pid'], signal.SIGKILL)
    wait_until(run, lambda: is_merged(run, 2))
    run.process.send_signal(signal.SIGINT)
    code, output = run.finish()
    self.assertEqual(code, 130, output)

    # Both processes came back, as one incarnation with its own state.
    table = processes_of(run)
    self.assertEqual([x['incarnation'] for x in table], [1, 1, 2, 2])
    self.assertEqual([x['exit'] for x in table][1:], ['SIGKILL', '0', '0'])
    entries = [
      x['entry'] for x in run.lines('joined') if x['island'] == 1
    ]  # fmt: skip
    self.assertEqual(entries, ['fresh', 'own_checkpoint'])
    (fault,) = run.summary()['faults']
    self.assertEqual((fault['kind'], fault['target']), ('death', 'island_1'))
    self.assertIsNotNone(fault['first_merge_s'])
    (division,) = run.lines('data_divided')
    self.assertEqual(division['owners'], [0, 1])
    # The other island helps with the shard that has fallen behind.
    self.assertIn(1, [x['lane'] for x in run.lines('samples_offered')])
    self.assertNotEmpty(run.lines('samples_taken'))
    # The other island went on all the while.
    steps = train_test.rows(run.workdir / 'metrics' / 'island_0.jsonl')
    back = fault['t_s'] + fault['back_s']
    away = [x['step'] for x in steps if fault['t_s'] < x['t_s'] < back]
    self.assertGreater(away[-1] - away[0], 20)
    self.assertLen({x['incarnation'] for x in steps}, 1)


if __name__ == '__main__':
  absltest.main()
