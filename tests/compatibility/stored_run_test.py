"""The runs that each release wrote load, report and resume."""

import contextlib
import dataclasses
import io
import json
import math
import os
import pathlib
import re
import shutil
import subprocess
import sys
from unittest import mock

from absl.testing import absltest
import numpy as np
import pytest

import diloco_jax
from diloco_jax import algorithm as A
from diloco_jax import main
from diloco_jax.bucket import reading
from diloco_jax.config import schema
from diloco_jax.config import serialization
from diloco_jax.data.text.inputs import base
from diloco_jax.data.text.token_cache import lookup
from diloco_jax.host.fs import locations
from diloco_jax.runs import assembly
from diloco_jax.telemetry.event_log import tape
from diloco_jax.telemetry.event_log import tape_records
from tests.compatibility import archives
from tests.data import object_store

pytestmark = pytest.mark.integration

HERE = pathlib.Path(__file__).parent
TIMEOUT_S = 300


def decisions(workdir):
  return tape.read_tape(workdir / 'tape' / 'syncer.jsonl', events=False)


def of_kind(lines, kind):
  return [line for line in lines if line['kind'] == kind]


def digest(params):
  """Returns the digest that a run reports for its exported parameters."""
  return A.tree_digest(A.partition(params, 1).take(params, 0))


def files(folder):
  """Returns the contents and modification time of each file below a folder."""
  return {
    x: (x.read_bytes(), x.stat().st_mtime_ns)
    for x in pathlib.Path(folder).rglob('*')
    if x.is_file()
  }


def logged_settings(lines):
  """Returns the protocol's settings of the first syncer in these lines."""
  return tape_records.settings_of(of_kind(lines, 'machine')[0])


def check_resumed_log(location):
  """Checks that `replay` verifies what a resume has added, and only that."""
  with contextlib.redirect_stdout(io.StringIO()) as out:
    code = main.main(['', 'replay', f'--workdir={location}'])
  said = out.getvalue()
  assert code == 0, said
  assert re.search(r': [1-9]\d* events and \d+ decisions, the same', said), said
  assert re.search(r'NOT VERIFIED from .* diloco_jax 0\.10\.0 replays', said), (
    said
  )


def enter_copy(test, release):
  """Makes a copy of a release's files the working directory, and returns it."""
  folder = archives.unpack(release, test.create_tempdir().full_path)
  test.enter_context(contextlib.chdir(folder))  # data.path is relative
  return folder


class StoredRun:
  """The tests of every stored run. A subclass describes one."""

  RELEASE = ''
  CONFIG = 'config.py'
  FIRST_STEPS = ()  # The steps in each island's last checkpoint.
  CORRECTED = ()  # The totals that the release reported wrongly, as pairs.
  MILESTONES = ()  # Each step, with the digest that the release loads for it.

  def setUp(self):
    super().setUp()
    self.location = self.place(enter_copy(self, self.RELEASE))
    self.stored_summary = self.read('summary.json')
    self.stored_hash = self.read('config.json')['config_hash']

  def place(self, folder):
    """Returns the value of --workdir for the run in a copy of the release."""
    return 'run'

  @property
  def workdir(self):
    return reading.local(self.location)

  def read(self, name):
    return json.loads((self.workdir / name).read_text('utf-8'))

  def command(self, subcommand):
    """Runs a subcommand on the copy and returns what it printed."""
    with contextlib.redirect_stdout(io.StringIO()) as out:
      code = main.main(['', subcommand, f'--workdir={self.location}'])
    self.assertEqual(code, 0, out.getvalue())
    return out.getvalue()

  def train(self, *flags):
    words = ['train', f'--config={self.CONFIG}', f'--workdir={self.location}']
    done = subprocess.run(
      [sys.executable, '-m', 'diloco_jax', *words, *flags],
      env={**os.environ, 'PYTHONPATH': str(HERE.parents[1])},
      stdout=subprocess.PIPE,
      stderr=subprocess.STDOUT,
      text=True,
      timeout=TIMEOUT_S,
      check=False,
    )
    self.assertEqual(done.returncode, 0, done.stdout)

  def test_the_configuration_keeps_its_hash_and_layout(self):
    run = serialization.load(self.workdir)
    self.assertEqual(schema.config_hash(run), self.stored_hash)
    shapes = assembly.param_shapes(assembly.make_task(run), run.seed)
    settings = assembly.layout(run, shapes).settings
    stored = of_kind(decisions(self.workdir), 'machine')[0]['settings']
    self.assertEqual(settings.fingerprint, stored['fingerprint'])
    self.assertEqual(list(settings.sizes), stored['sizes'])

  def test_it_loads_with_the_same_parameters_and_loss(self):
    task, params = diloco_jax.load(self.location)
    self.assertEqual(digest(params), self.stored_summary['params_digest'])
    trainer = assembly.make_trainer(serialization.load(self.workdir), task)
    measured = trainer.evaluate(trainer.put(params), task.batches('test', None))
    # Another CPU may round differently.
    self.assertAlmostEqual(
      measured['loss'], self.stored_summary['eval_loss'], places=4
    )
    for step, stored in self.MILESTONES:
      kept = diloco_jax.load(self.location, step=step)
      self.assertEqual(digest(kept.params), stored)

  def test_it_reports_the_same_totals(self):
    workdir = self.workdir
    self.command('report')
    summary = json.loads((workdir / 'summary.json').read_text('utf-8'))
    summary['islands_live'] = summary[
      'islands_live_in_rounds'
    ]  # Its meaning then.
    for key, stored in (self.stored_summary | dict(self.CORRECTED)).items():
      if key.startswith('tokens_') and key != 'tokens_per_s':
        # The releases reported fractions of tokens.
        self.assertEqual(summary[key], round(stored), key)
      elif isinstance(stored, float):  # Python 3.12 changed how sum() rounds.
        self.assertAlmostEqual(summary[key], stored, msg=key)
      else:
        self.assertEqual(summary[key], stored, key)
    self.assertIn('<svg', (workdir / 'report.html').read_text('utf-8'))

  def check_resume(self, *flags):
    before = decisions(self.workdir)
    self.train('--config.steps=32', '--config.launch.step_floor_ms=100', *flags)
    after = decisions(self.workdir)
    self.assertEqual(after[: len(before)], before)
    added = after[len(before) :]

    # The syncer continues from its snapshot, and each island from its own
    # checkpoint.
    (recovered,) = of_kind(added, 'recovered')
    newest = {x['fragment']: x for x in of_kind(before, 'merge')}
    self.assertEqual(recovered['merges_lost'], 0)
    self.assertEqual(recovered['sources'], ['snapshot'] * 4)
    self.assertEqual(recovered['momentum'], [True] * 4)
    self.assertEqual(
      recovered['digests'], [newest[p]['digest'] for p in range(4)]
    )
    self.assertCountEqual(
      [
        (x['island'], x['entry'], x['first_step'])
        for x in of_kind(added, 'admitted')
        if x['island'] >= 0
      ],
      [(k, 'own_checkpoint', step) for k, step in enumerate(self.FIRST_STEPS)],
    )

    old, new = map(logged_settings, (before, added))
    self.assertEqual((new.fingerprint, new.steps), (old.fingerprint, 32))
    run = serialization.load(self.workdir)
    self.assertEqual(schema.config_hash(run), self.stored_hash)

    summary = self.read('summary.json')
    self.assertEqual(summary['status'], 'ok')
    self.assertGreaterEqual(of_kind(added, 'finished')[0]['global_step'], 32)
    self.assertEqual(summary['merges'], len(of_kind(after, 'merge')))
    self.assertGreater(summary['merges'], self.stored_summary['merges'])
    self.assertTrue(math.isfinite(summary['eval_loss']))
    _, params = diloco_jax.load(self.location)
    self.assertEqual(digest(params), summary['params_digest'])
    check_resumed_log(self.location)


class FirstReleaseTest(StoredRun, absltest.TestCase):
  RELEASE = 'v0_1_0'
  FIRST_STEPS = (30, 22)
  CORRECTED = (
    # The release reported 7.25: it also counted the intervals that the killed
    # island did not train through.
    ('effective_h', 8.5),
    ('tokens_lost', 312),  # It is rounded up, so that the parts add up.
    # It also used one median step time for all islands: goodput was 0.8981.
    ('goodput', 0.89097942),
    ('train_s', 30.61890303),
    ('tokens_per_s', 114.96166262),
  )

  def test_it_resumes_in_threads(self):
    self.check_resume('--config.launch.runtime=threads')

  @pytest.mark.slow
  def test_it_resumes_in_processes(self):
    self.check_resume()


class SealedLogTest(StoredRun, absltest.TestCase):
  RELEASE = 'f1fb748'
  FIRST_STEPS = (32, 15)
  MILESTONES = ((16, '7386669d2931bbd90f9ccb6b74643583'),)

  def test_it_resumes_in_threads(self):
    sealed = files('run/tape/syncer.sealed')
    self.check_resume('--config.launch.runtime=threads')
    segments = {k: x for k, x in sealed.items() if k.match('*.jsonl.gz')}
    self.assertLen(segments, 5)
    self.assertContainsSubset(segments.items(), files('run/tape').items())

  @pytest.mark.slow
  def test_it_resumes_in_processes(self):
    self.check_resume()


class BucketTest(StoredRun, absltest.TestCase):
  RELEASE = 'f1fb748'
  CONFIG = 'bucket_config.py'
  FIRST_STEPS = (25, 25)
  MILESTONES = ((16, '8877220ae930188b4122ab5b51db2a12'),)

  def place(self, folder):
    store = self.enter_context(object_store.serve('gs'))
    os.environ[locations.STAGING_VARIABLE] = str(folder / 'staging')
    return store.upload(folder / 'bucket', 'run')

  def read(self, name):
    try:
      return super().read(name)
    finally:  # Each command must download what it needs.
      shutil.rmtree('staging')

  @pytest.mark.slow
  def test_it_resumes(self):
    tokens = files('tokens')
    self.check_resume()
    self.assertEqual(files('tokens'), tokens)


class TokensTest(absltest.TestCase):
  """The tokens that commit f1fb748 wrote are used as they are."""

  def setUp(self):
    super().setUp()
    self.folder = enter_copy(self, 'f1fb748')
    self.run_config = serialization.load(pathlib.Path('run'))

  def test_the_cache_is_found_under_the_same_key(self):
    # The key depends on the path and time that the corpus had.
    os.utime('corpus.txt', (1_700_000_000, 1_700_000_000))
    make_input, cached = base.Input, files('cache')
    with mock.patch.object(
      base, 'Input', lambda _, *rest: make_input('/tmp/run/corpus.txt', *rest)
    ):
      found = lookup.prepare(self.run_config.data)
    self.assertEqual(found.key, '7e1e83c112df5c737126a32c932f85ab')
    self.assertEqual(files('cache'), cached)

  def test_a_prepared_folder_gives_the_batches_of_its_text(self):
    def first_batches(path):
      data = dataclasses.replace(self.run_config.data, path=path)
      run = dataclasses.replace(self.run_config, data=data)
      task = assembly.make_task(run)
      held_out = next(iter(task.batches('test', None)))
      return [assembly.first_batch(task), held_out]

    expected = first_batches('corpus.txt')
    os.remove('corpus.txt')
    shutil.rmtree('cache')
    stored = files(self.folder)
    np.testing.assert_equal(first_batches('tokens'), expected)
    self.assertEqual(files(self.folder), stored)


if __name__ == '__main__':
  absltest.main()
