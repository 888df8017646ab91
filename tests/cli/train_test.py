"""`python -m diloco_jax train` with real processes and signals."""

import json
import os
import pathlib
import signal
import socket
import subprocess
import sys
import time

from absl.testing import absltest
from absl.testing import parameterized
import pytest

ROOT = pathlib.Path(__file__).parents[2]
TIMEOUT_S = 300
TINY = 'experiments/configs/tiny.py'


def command(workdir, *flags, verb='train', config=TINY):
  return [
    sys.executable, '-m', 'diloco_jax', verb,
    f'--config={config}', f'--workdir={workdir}',
    '--config.launch.runtime=processes', *flags,
  ]  # fmt: skip


def rows(path):
  if not path.exists():
    return []
  whole = path.read_text().rpartition('\n')[0]
  return [json.loads(line) for line in whole.splitlines()]


class Running:
  """A run in the background, ended with the test."""

  def __init__(self, test, *flags, workdir=None, verb='train', config=TINY):
    folder = workdir or pathlib.Path(test.create_tempdir().full_path) / 'run'
    self.workdir = folder
    self.test = test
    # Shells start what runs in the background with SIGINT ignored, and a
    # child inherits that. A signal with a handler is its default in a child.
    # (A preexec_fn would do it too, but forks, which JAX warns of.)
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
      self.process = subprocess.Popen(
        command(self.workdir, *flags, verb=verb, config=config),
        cwd=ROOT,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
      )
    finally:
      signal.signal(signal.SIGINT, before)
    test.addCleanup(self.end)

  def end(self):
    """End it if the test did not; SIGTERM ends the islands too."""
    if self.process.poll() is None:
      self.process.terminate()
      self.process.wait(TIMEOUT_S)
    self.process.stdout.close()

  def wait_for_step(self, island, step):
    """Until an island has made so many steps, by its metrics."""
    path = self.workdir / 'metrics' / f'island_{island}.jsonl'
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
      if any(row['step'] >= step for row in rows(path)):
        return
      if self.process.poll() is not None:
        raise AssertionError(self.process.stdout.read())
      time.sleep(0.05)
    raise AssertionError('no progress')

  def pid(self, role, index):
    table = json.loads((self.workdir / 'processes.json').read_text())
    pids = [x['pid'] for x in table if (x['role'], x['index']) == (role, index)]
    return pids[-1]

  def lines(self, kind):
    found = rows(self.workdir / 'tape' / 'syncer.jsonl')
    return [x for x in found if x['kind'] == kind]

  def wait_for_kind(self, kind):
    """Until the syncer's tape has such a line."""
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline and not self.lines(kind):
      if self.process.poll() is not None:
        raise AssertionError(self.process.stdout.read())
      time.sleep(0.2)
    assert self.lines(kind), f'no {kind} came'

  def wait_for_merge(self, island, after_s):
    """Waits until a merge after this time includes the island."""
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
      later = [x for x in self.lines('merge') if x['t_s'] > after_s]
      if any(y[0] == island for x in later for y in x['inputs']):
        return
      if self.process.poll() is not None:
        raise AssertionError(self.process.stdout.read())
      time.sleep(0.2)
    raise AssertionError(f'island {island} was not merged')

  def join(self, shards=1):
    """An island that the launcher knows nothing of."""
    folders = [
      self.workdir,
      *(self.workdir / 'shards' / str(x) for x in range(1, shards)),
    ]
    address = ','.join((x / 'syncer.address').read_text() for x in folders)
    process = subprocess.Popen(
      [sys.executable, '-m', 'diloco_jax', 'island', f'--syncer={address}',
       f'--token_file={self.workdir / "token"}'],
      cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
    )  # fmt: skip
    self.test.addCleanup(process.stdout.close)
    return process

  def finish(self):
    output, _ = self.process.communicate(timeout=TIMEOUT_S)
    return self.process.returncode, output

  def summary(self):
    return json.loads((self.workdir / 'summary.json').read_text())


# A floor makes the toy's steps long enough for rounds to fit between them.
FLAGS = (
  '--config.steps=120', '--config.islands=3', '--config.sync.period=4',
  '--config.launch.step_floor_ms=20', '--config.metrics.eval_every_s=0.0',
  f'--config.data.path={ROOT / "diloco_jax" / "protocol"}',  # little text
)  # fmt: skip


class TrainTest(parameterized.TestCase):
  def test_a_tiny_run_trains_in_processes(self):
    run = Running(self, *FLAGS, '--config.islands=2', '--config.steps=24')
    code, output = run.finish()
    self.assertEqual(code, 0, output)
    merged = {x[0] for line in run.lines('merge') for x in line['inputs']}
    self.assertEqual((run.summary()['status'], merged), ('ok', {0, 1}))
    self.assertTrue((run.workdir / 'model').is_dir())

  @pytest.mark.integration
  def test_one_is_killed_and_comes_back_another_joins_by_hand(self):
    # The restarted island must join before the others have used up the budget.
    # Longer steps leave it the cores, and unpinned it starts at full priority.
    run = Running(
      self, *FLAGS, '--config.steps=400', '--config.sync.islands_max=4',
      '--config.launch.step_floor_ms=150', '--config.launch.pin_cores=false',
    )  # fmt: skip
    run.wait_for_step(1, 16)
    killed = run.pid('island', 1)
    os.kill(killed, signal.SIGKILL)
    newcomer = run.join()
    code, output = run.finish()
    self.assertEqual(code, 0, output)
    told, _ = newcomer.communicate(timeout=TIMEOUT_S)
    self.assertEqual(newcomer.returncode, 0, told)
    # It took the free place, not that of the dead one, and was merged.
    self.assertRegex(
      told, 'island 3, incarnation 1: .*\n(global step .*\n)+finished after'
    )
    merged = {x[0] for line in run.lines('merge') for x in line['inputs']}
    self.assertEqual(merged, {0, 1, 2, 3})
    summary = run.summary()
    self.assertEqual(summary['status'], 'ok')
    # Every token of everybody is accounted for.
    self.assertAlmostEqual(
      summary['tokens_trained'],
      sum(summary[f'tokens_{x}'] for x in ('merged', 'lost', 'pending')),
      places=3,
    )
    self.assertIsNotNone(summary['tokens_repeated'])
    self.assertIn('SIGKILL', output)
    self.assertEqual(
      [(x['kind'], x['target']) for x in summary['faults']],
      [('death', 'island_1')],
    )
    self.assertGreaterEqual(run.lines('merge')[-1]['global_step'], 398)
    table = json.loads((run.workdir / 'processes.json').read_text())
    islands = [x for x in table if x['role'] == 'island']
    self.assertLen({x['pid'] for x in islands}, 4)
    self.assertEqual({x['incarnation'] for x in islands}, {1, 2})
    self.assertEqual({x['exit'] for x in islands}, {'0', 'SIGKILL'})
    self.assertIn('island 1 is started again', output)
    (fault,) = summary['faults']
    self.assertIsNotNone(fault['back_s'])
    self.assertIsNotNone(fault['first_merge_s'])
    self.assertTrue((run.workdir / 'report.html').exists())
    self.assertTrue((run.workdir / 'model').is_dir())
    mode = (run.workdir / 'token').stat().st_mode & 0o777
    self.assertEqual(mode, 0o600)

  @pytest.mark.slow
  @pytest.mark.extended
  def test_whatever_is_struck_comes_back(self):
    run = Running(
      self, *FLAGS, '--config.steps=640', '--config.checkpoint.every_s=2.0',
      '--config.sync.limits.lease_s=4.0',
      '--config.launch.restart.freeze_s=6.0',
      '--config.launch.step_floor_ms=125',  # All must be back before the end.
    )  # fmt: skip
    run.wait_for_step(0, 40)
    os.kill(run.pid('syncer', 0), signal.SIGKILL)
    run.wait_for_kind('recovered')
    # The recovery may end before an island has reconnected, and only an island
    # that is connected can tell the syncer that it leaves.
    run.wait_for_merge(2, after_s=run.lines('recovered')[0]['t_s'])
    os.kill(run.pid('island', 2), signal.SIGTERM)
    run.wait_for_kind('left')
    os.kill(run.pid('island', 0), signal.SIGSTOP)
    code, output = run.finish()
    self.assertEqual(code, 0, output)
    summary = run.summary()
    self.assertEqual(summary['status'], 'ok')
    kinds = {(x['kind'], x['target']) for x in summary['faults']}
    self.assertIn(('death', 'syncer'), kinds)
    self.assertIn(('freeze', 'island_0'), kinds)
    self.assertIn('finished no step', output)
    for fault in summary['faults']:
      self.assertIsNotNone(fault['back_s'], fault)
      self.assertIsNotNone(fault['first_merge_s'], fault)
    left = [x['reason'] for x in run.lines('left')]
    self.assertIn('terminated', left)
    replayed = subprocess.run(
      [sys.executable, '-m', 'diloco_jax', 'replay',
       f'--workdir={run.workdir}'],
      cwd=ROOT, check=False, capture_output=True, text=True,
    )  # fmt: skip
    self.assertEqual(replayed.returncode, 0, replayed.stdout)

  @pytest.mark.slow
  @pytest.mark.extended
  def test_a_run_that_was_killed_whole_goes_on_by_the_same_command(self):
    flags = (*FLAGS, '--config.steps=500', '--config.checkpoint.every_s=1.0')
    run = Running(self, *flags)
    run.wait_for_step(0, 250)
    table = json.loads((run.workdir / 'processes.json').read_text())
    # It is paused, so that it cannot finish while the second command starts.
    pids = {run.process.pid, *(x['pid'] for x in table)}
    for pid in pids:
      os.kill(pid, signal.SIGSTOP)
    # While it lives nobody else may use the folder.
    second = subprocess.run(
      command(run.workdir, *flags), cwd=ROOT, check=False,
      capture_output=True, text=True,
    )  # fmt: skip
    for pid in sorted(pids, key=lambda x: x == run.process.pid):
      os.kill(pid, signal.SIGKILL)
    self.assertEqual(second.returncode, 2, second.stderr)
    self.assertIn(f'process {run.process.pid}', second.stderr)
    run.process.wait()
    run.process.stdout.close()
    before = run.lines('merge')[-1]['global_step']

    again = Running(self, *flags, workdir=run.workdir)
    code, output = again.finish()
    self.assertEqual(code, 0, output)
    self.assertIn('resuming the run', output)
    summary = again.summary()
    self.assertEqual(summary['status'], 'ok')
    merges = again.lines('merge')
    self.assertGreaterEqual(merges[-1]['global_step'], 498)
    (recovered,) = again.lines('recovered')
    later = [x for x in merges if x['t_s'] > recovered['t_s']]
    # It went on, and did not begin again.
    self.assertGreater(later[0]['global_step'], before - 60)
    self.assertLess(later[0]['global_step'], before + 60)
    times = [x['t_s'] for x in again.lines('merge')]
    self.assertEqual(times, sorted(times))

    third = Running(self, *flags, workdir=run.workdir)
    code, output = third.finish()
    self.assertEqual(code, 0, output)
    self.assertIn('is complete', output)
    longer = Running(self, *flags, '--config.steps=540', workdir=run.workdir)
    code, output = longer.finish()
    self.assertEqual(code, 0, output)
    self.assertGreaterEqual(longer.lines('merge')[-1]['global_step'], 538)

  @pytest.mark.integration
  def test_what_is_wrong_is_told_at_once_and_nothing_starts(self):
    with socket.create_server(('127.0.0.1', 0)) as taken:
      port = taken.getsockname()[1]
      run = Running(
        self, '--config.data.path=/no/such/text', '--config.mesh.tensor=3',
        f'--config.launch.port={port}', '--config.chaos=/no/plan.py',
      )  # fmt: skip
      code, output = run.finish()
    self.assertEqual(code, 2, output)
    told = [x for x in output.splitlines() if '; expected' in x or 'got' in x]
    self.assertLen(told, 4, output)
    for words in ('/no/such/text', 'mesh', f':{port}', '/no/plan.py'):
      self.assertLen([x for x in told if words in x], 1, output)
    self.assertFalse(run.workdir.exists())

  @pytest.mark.slow
  def test_sigterm_leaves_a_valid_run_folder(self):
    self.check_interruption(signal.SIGTERM)

  @pytest.mark.extended  # In CI, the multi-host test ends its run with SIGINT.
  def test_sigint_leaves_a_valid_run_folder(self):
    self.check_interruption(signal.SIGINT)

  def check_interruption(self, number):
    run = Running(self, *FLAGS, '--config.steps=100000')
    run.wait_for_step(0, 40)
    run.process.send_signal(number)
    code, output = run.finish()
    self.assertEqual(code, 130, output)
    self.assertEqual(run.summary()['status'], 'interrupted')
    self.assertTrue((run.workdir / 'model').is_dir())
    table = json.loads((run.workdir / 'processes.json').read_text())
    self.assertNotIn(None, [x['ended_s'] for x in table])
    self.assertEqual({x['exit'] for x in table}, {'0'})

  @pytest.mark.slow
  def test_islands_end_when_the_launcher_is_killed(self):
    run = Running(self, *FLAGS, '--config.steps=100000')
    run.wait_for_step(0, 40)
    pids = [run.pid('island', k) for k in range(3)] + [run.pid('syncer', 0)]
    os.kill(run.process.pid, signal.SIGKILL)
    run.process.wait()
    run.process.stdout.close()
    deadline = time.monotonic() + 60
    while any(map(alive, pids)) and time.monotonic() < deadline:
      time.sleep(0.1)
    self.assertEmpty([pid for pid in pids if alive(pid)])


def alive(pid):
  try:
    state = pathlib.Path(f'/proc/{pid}/stat').read_text().split()[2]
  except FileNotFoundError:
    return False
  return state != 'Z'  # a zombie waits for its parent, which is gone


if __name__ == '__main__':
  absltest.main()
