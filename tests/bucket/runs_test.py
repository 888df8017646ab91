"""Real runs whose --workdir is a URL, against the emulators."""

import contextlib
import io
import json
import os
import pathlib
import re
import shutil
import signal
import socket
import subprocess
import sys
import threading

from absl.testing import absltest
import jax
import numpy as np
import pytest

import diloco_jax
from diloco_jax import main
from diloco_jax.bucket import losses
from diloco_jax.bucket import manifest
from diloco_jax.bucket import ownership
from diloco_jax.bucket import reading
from diloco_jax.bucket.store import Store
from diloco_jax.config import pretrained
from diloco_jax.config.builtin import tiny
from diloco_jax.host.fs import locations
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.telemetry.event_log import tape
from tests.data import object_store
from tests.runtimes.virtual import trial

TIMEOUT_S = 300


def command(*words):
  out = io.StringIO()
  with contextlib.redirect_stdout(out), contextlib.redirect_stderr(out):
    return main.main(['', *words]), out.getvalue()


class BucketCase(absltest.TestCase):
  SCHEME = 'gs'

  def setUp(self):
    super().setUp()
    self.emulator = self.enter_context(object_store.serve(self.SCHEME))
    self.url = f'{self.emulator.url}/run'
    self.workdir = f'--workdir={self.url}'
    self.root = pathlib.Path(self.create_tempdir().full_path)
    self.enter_context(contextlib.chdir(self.root))
    self.disks = self.root / 'disks'
    os.environ[locations.STAGING_VARIABLE] = str(self.disks / 'here')


class CommandsTest(BucketCase):
  def test_commands_that_need_a_local_path_refuse_a_url(self):
    for words in (
      ('train', '--config=tiny', '--workdir=https://host/run'),
      ('status', self.workdir),
      ('goodput', self.workdir),
      ('export', '--workdir=run', f'--out={self.url}'),
      ('compare', 'run', f'--out={self.url}/a.html'),
      ('island', '--syncer=127.0.0.1:1', '--token_file=t', self.workdir),
    ):
      code, said = command(*words)
      self.assertEqual(code, 2, said)
      self.assertRegex(said, r'\A.*(a local path|an index).*\n\Z')
    self.assertEmpty(list(self.root.iterdir()))

  @pytest.mark.slow
  def test_another_machine_resumes_a_run_in_virtual_time(self):
    config = trial.config(preset='data_parallel', islands=1, steps=24)
    with self.assertRaises(KeyboardInterrupt):
      trial.run(
        config,
        self.url,
        lambda k: k == 12 and signal.raise_signal(signal.SIGTERM),
      )
    shutil.rmtree(self.disks)
    resumed = trial.run(config, self.url)
    self.assertEqual(resumed.summary['resumes'], 1)
    self.assertEqual(
      trial.distance(resumed.params, trial.run(config).params), 0
    )

  @pytest.mark.slow
  def test_another_machine_reads_and_continues_a_run(self):
    config = tiny.get_config()
    config.checkpoint.keep_every = 2
    config.metrics.final_eval_tokens = 64
    task = assembly.make_task(diloco_jax.config.resolve(config))
    result = diloco_jax.run(task, config, workdir=self.url)
    shutil.rmtree(self.disks)
    for step in (2, None):
      loaded = diloco_jax.load(self.url, step=step).params
      jax.tree.map(np.testing.assert_array_equal, loaded, result.params)
    self.assertFalse(RunDir(locations.download(self.url)).checkpoints.exists())
    for words in (
      ('report', self.workdir),
      ('replay', self.workdir),
      ('evaluate', self.workdir),
      ('compare', self.url, self.url),
    ):
      code, said = command(*words)
      self.assertEqual(code, 0, said)
    shutil.rmtree(self.disks)
    config.init_from = f'{self.url}@2'
    run = diloco_jax.config.resolve(config)
    self.assertEqual(run.init_from, config.init_from)
    initial = assembly.initial_params(run, task)
    jax.tree.map(np.testing.assert_array_equal, initial, result.params)
    self.assertIsNone(pretrained.source_run(self.url)[1])
    code, said = command(
      'train', '--config=tiny', self.workdir, '--config.model.width=32'
    )
    self.assertEqual(code, 2)
    self.assertIn(f'{self.workdir}: got a run of another configuration', said)
    config.init_from, config.steps = '', 4
    longer = diloco_jax.run(task, config, workdir=self.url)
    self.assertGreater(longer.summary['merges'], result.summary['merges'])
    self.assertCountEqual(os.listdir(self.root), ['disks', 'comparison.html'])


@pytest.mark.slow
class LostMachinesTest(BucketCase):
  SETTINGS = (
    '--config=tiny',
    '--config.steps=120',
    '--config.launch.step_floor_ms=100',
    '--config.checkpoint.every_s=0.5',
    '--config.metrics.final_eval_tokens=64',
  )

  def setUp(self):
    super().setUp()
    os.environ[ownership.LEASE_VARIABLE] = '1.5'
    os.environ['PYTHONPATH'] = str(pathlib.Path(diloco_jax.__file__).parents[1])
    self.running = {}
    self.addCleanup(self.kill)

  def start(self, machine, *words):
    with (self.root / f'{machine}.log').open('w') as log:
      self.running[machine] = subprocess.Popen(
        [sys.executable, '-m', 'diloco_jax', *words, self.workdir],
        env=os.environ
        | {locations.STAGING_VARIABLE: str(self.disks / machine)},
        stdout=log,
        stderr=subprocess.STDOUT,
        start_new_session=True,
      )

  def log(self, machine):
    return (self.root / f'{machine}.log').read_text()

  def kill(self, *machines):
    for machine in machines or list(self.running):
      process = self.running.pop(machine)
      if process.poll() is None:
        os.kill(process.pid, signal.SIGSTOP)  # It starts no more children.
        # Unlike rglob, os.walk skips checkpoints that are deleted meanwhile.
        tables = [
          pathlib.Path(folder, 'processes.json')
          for folder, _, names in os.walk(self.disks / machine)
          if 'processes.json' in names
        ]
        rows = [x for table in tables for x in json.loads(table.read_text())]
        for pid in {x['pid'] for x in rows if x['ended_s'] is None}:
          with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
        with contextlib.suppress(ProcessLookupError):
          os.killpg(process.pid, signal.SIGKILL)
      process.wait()

  def wait_until(self, condition):
    for _ in range(TIMEOUT_S * 5):
      if condition():
        return
      for machine, process in self.running.items():
        self.assertIsNone(process.poll(), self.log(machine))
      with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(0.2)
    self.fail('timed out')

  def wait_for_the_end(self):
    for machine, process in self.running.items():
      self.assertEqual(process.wait(TIMEOUT_S), 0, self.log(machine))

  def has_checkpoint(self, part, who):
    """Returns whether the bucket holds a checkpoint from within the run."""
    head = manifest.newest(Store(self.url).below(part))
    later = re.compile(rf'{who}/([2-9]|\d\d+)')
    return head is not None and any(map(later.fullmatch, head.entries))

  def lose_in_an_upload(self, *machines):
    """Kills machines when new blocks of the syncer are stored, but no manifest."""
    is_cut, is_dead = threading.Event(), threading.Event()

    def admits(request):
      is_manifest = 'ifGenerationMatch' in request.path or (
        'If-None-Match' in request.headers
      )
      if is_manifest and not is_dead.is_set():
        is_cut.set()
      return not is_manifest or is_dead.is_set()

    store = Store(self.url).below(locations.MAIN)

    def has_orphans():
      if not is_cut.is_set():
        return False
      named = manifest.newest(store).block_names()
      return bool(set(store.names(manifest.BLOCKS)) - named)

    def is_trained():
      return losses.saved_step(reading.local(self.url, reading.MODEL)) >= 8

    self.wait_until(is_trained)
    self.emulator.admits = admits
    self.wait_until(has_orphans)
    self.kill(*machines)
    is_dead.set()
    for machine in machines:
      shutil.rmtree(self.disks / machine, ignore_errors=True)

  def check_result(self, said):
    """The run has continued from the snapshot that it has announced."""
    reached, saved = map(
      int, re.search(r'global step (\d+), .* of step (\d+);', said).groups()
    )
    self.assertBetween(saved, 8, reached)
    self.assertEqual(command('report', self.workdir)[0], 0)
    run_dir = RunDir(reading.local(self.url))
    lines = tape.read_tape(run_dir.syncer_tape, events=False)
    (at,) = (i for i, x in enumerate(lines) if x['kind'] == 'recovered')
    self.assertNotIn('start', lines[at]['sources'])
    self.assertEqual(lines[at]['incarnation'], 1001)
    if not run_dir.shards.exists():  # replay does not support shards.
      code, said = command('replay', self.workdir)
      self.assertEqual(code, 0, said)
    restored = lines[at]['parents']
    kept = [
      x
      for x in lines[:at]
      if x['kind'] == 'merge' and x['version'] <= restored[x['fragment']]
    ]
    self.assertGreaterEqual(kept[-1]['global_step'], saved)
    # That global step also counts unmerged steps, which are lost with an island.
    merged = sum(y[3] for x in kept if x['fragment'] == 0 for y in x['inputs'])
    after = next(x for x in lines[at:] if x['kind'] == 'merge')
    self.assertBetween(merged // 2, 1, after['global_step'])
    summary = json.loads(run_dir.summary.read_text())
    self.assertEqual(summary['status'], 'ok')
    self.assertCountEqual(run_dir.island_metrics(), [0, 1])
    self.assertTrue(jax.tree.leaves(diloco_jax.load(self.url).params))
    store = Store(self.url).below(locations.MAIN)
    self.assertCountEqual(
      store.names(manifest.BLOCKS), manifest.newest(store).block_names()
    )

  def test_train_resumes_after_its_machine_is_lost(self):
    words = 'train', *self.SETTINGS, '--config.launch.runtime=processes'
    self.start('a', *words)
    self.wait_until(lambda: self.has_checkpoint('main', 'checkpoints/syncer'))
    self.lose_in_an_upload('a')
    self.start('a', *words)
    self.wait_for_the_end()
    self.check_result(self.log('a'))

  def start_syncer(self, port, *settings):
    port = f'--config.launch.port={port}'
    self.start('syncer', 'syncer', *self.SETTINGS, port, *settings)
    self.wait_until(lambda: 'islands join it' in self.log('syncer'))
    return re.search(r'--syncer=\S+ --token_file=\S+', self.log('syncer'))[0]

  @pytest.mark.extended
  def test_a_sharded_syncer_and_a_multi_host_island_resume(self):
    port = first_of_two_free_ports()

    def start_all():
      join = self.start_syncer(
        port, '--config.sync.shards=2', '--config.launch.step_floor_ms=300'
      ).split()
      self.start('island', 'island', *join, '--index=0')
      self.start('evaluator', 'evaluator', *join)
      hosts = (
        f'--coordinator=127.0.0.1:{free_port()}',
        '--config.mesh.processes=2',
      )
      for k in range(2):
        self.start(
          f'host{k}', 'island', *join, *hosts, '--index=1', f'--rank={k}'
        )

    start_all()
    for part, who in (
      ('main', 'shards/1/checkpoints/syncer'),
      ('main', 'checkpoints/syncer'),
      ('island_1', 'checkpoints/island_1'),
    ):
      self.wait_until(lambda: self.has_checkpoint(part, who))  # noqa: B023
    self.lose_in_an_upload(*self.running)
    start_all()
    self.wait_for_the_end()
    self.assertIn('resuming from its checkpoint', self.log('host0'))
    self.check_result(self.log('syncer'))
    self.assertTrue(RunDir(reading.local(self.url)).evaluator_metrics.exists())

  @pytest.mark.extended
  def test_islands_outlive_the_machine_of_their_syncer(self):
    port, longer = free_port(), '--config.steps=600'
    join = self.start_syncer(port, longer).split()
    for k in range(2):
      self.start(f'island{k}', 'island', *join, f'--index={k}')
    self.wait_until(lambda: self.has_checkpoint('main', 'checkpoints/syncer'))
    self.lose_in_an_upload('syncer')
    self.start_syncer(port, longer)
    self.wait_for_the_end()
    self.check_result(self.log('syncer'))


@pytest.mark.extended
class LostMachinesS3Test(LostMachinesTest):
  SCHEME = 's3'
  test_a_sharded_syncer_and_a_multi_host_island_resume = None
  test_islands_outlive_the_machine_of_their_syncer = None


def free_port():
  with socket.create_server(('127.0.0.1', 0)) as probe:
    return probe.getsockname()[1]


def first_of_two_free_ports():
  """Both are below the ports that outgoing connections can take at any time."""
  for port in range(20_000, 32_000, 2):
    with (
      contextlib.suppress(OSError),
      socket.create_server(('127.0.0.1', port)),
      socket.create_server(('127.0.0.1', port + 1)),
    ):
      return port
  raise OSError('No two adjacent ports are free.')


if __name__ == '__main__':
  absltest.main()
