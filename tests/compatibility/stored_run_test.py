"""A run directory written by version 0.1.0 loads, reports, replays, resumes."""

import contextlib
import dataclasses
import json
import math
import os
import pathlib
import shutil
import subprocess
import sys

from absl.testing import absltest
import pytest

import diloco_jax
from diloco_jax import algorithm as A
from diloco_jax import launch
from diloco_jax.config import schema
from diloco_jax.config import serialization
from diloco_jax.launch import assembly
from diloco_jax.protocol import serialization as serialization_lib
from diloco_jax.telemetry.event_log import tape

STORED = pathlib.Path(__file__).parent / 'v0_1_0'
SUMMARY = json.loads((STORED / 'run' / 'summary.json').read_text('utf-8'))
CONFIG = json.loads((STORED / 'run' / 'config.json').read_text('utf-8'))
TIMEOUT_S = 300


def decisions(workdir):
  return tape.read_tape(workdir / 'tape' / 'syncer.jsonl', events=False)


def of_kind(lines, kind):
  return [line for line in lines if line['kind'] == kind]


def digest(params):
  """Returns the digest that a run reports for its exported parameters."""
  return A.tree_digest(A.partition(params, 1).take(params, 0))


class StoredRunTest(absltest.TestCase):
  def setUp(self):
    super().setUp()
    folder = pathlib.Path(self.create_tempdir().full_path)
    shutil.copytree(STORED, folder, dirs_exist_ok=True)
    self.enter_context(contextlib.chdir(folder))  # data.path is relative
    self.workdir = folder / 'run'
    # Git does not keep modification times, and a run writes this file last.
    (self.workdir / 'summary.json').touch()

  def command(self, subcommand, *flags):
    """Runs a subcommand on the copy and returns what it printed."""
    root = str(pathlib.Path(diloco_jax.__file__).parents[1])
    done = subprocess.run(
      [sys.executable, '-m', 'diloco_jax', subcommand, '--workdir=run', *flags],
      env={**os.environ, 'PYTHONPATH': root},
      stdout=subprocess.PIPE,
      stderr=subprocess.STDOUT,
      text=True,
      timeout=TIMEOUT_S,
      check=False,
    )
    self.assertEqual(done.returncode, 0, done.stdout)
    return done.stdout

  def summary(self):
    return json.loads((self.workdir / 'summary.json').read_text('utf-8'))

  def test_the_configuration_keeps_its_hash_and_layout(self):
    run = serialization.load(self.workdir)
    self.assertEqual(schema.config_hash(run), CONFIG['config_hash'])
    shapes = assembly.param_shapes(assembly.make_task(run), run.seed)
    settings = assembly.layout(run, shapes).settings
    stored = of_kind(decisions(self.workdir), 'machine')[0]['settings']
    self.assertEqual(settings.fingerprint, stored['fingerprint'])
    self.assertEqual(list(settings.sizes), stored['sizes'])

  def test_it_loads_with_the_same_parameters_and_loss(self):
    task, params = diloco_jax.load(self.workdir)
    self.assertEqual(digest(params), SUMMARY['params_digest'])
    trainer = assembly.make_trainer(serialization.load(self.workdir), task)
    measured = trainer.evaluate(trainer.put(params), task.batches('test', None))
    # Another CPU may round differently.
    self.assertAlmostEqual(measured['loss'], SUMMARY['eval_loss'], places=4)

  def test_it_reports_the_same_totals(self):
    self.assertEqual(launch.report(self.workdir), 0)
    summary = self.summary()
    # Version 0.1.0 reported 7.25: it also counted the intervals that the killed
    # island did not train through.
    corrected = {'effective_h': 8.5}
    # It also used one median step time for all islands: goodput was 0.8981.
    corrected |= {
      'goodput': 0.89097942, 'train_s': 30.61890303,
      'tokens_per_s': 114.96166262,
    }  # fmt: skip
    for key, stored in (SUMMARY | corrected).items():
      if isinstance(stored, float):  # sum() rounds differently from Python 3.12
        self.assertAlmostEqual(summary[key], stored, msg=key)
      else:
        self.assertEqual(summary[key], stored, key)
    self.assertIn('<svg', (self.workdir / 'report.html').read_text('utf-8'))

  def test_it_replays(self):
    self.assertEqual(self.command('replay').count('decisions, the same'), 3)

  def test_it_resumes_in_threads(self):
    self.check_resume('--config.launch.runtime=threads')

  @pytest.mark.slow
  def test_it_resumes_in_processes(self):
    self.check_resume()

  def check_resume(self, *flags):
    before = decisions(self.workdir)
    self.command(
      'train', '--config=config.py', '--config.steps=32',
      '--config.launch.step_floor_ms=100', *flags,
    )  # fmt: skip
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
      [(0, 'own_checkpoint', 30), (1, 'own_checkpoint', 22)],
    )

    # The layout and the protocol's behavior are those of the release.
    old, new = (
      serialization_lib.settings_from_plain(
        of_kind(x, 'machine')[0]['settings']
      )
      for x in (before, added)
    )
    self.assertEqual(new, dataclasses.replace(old, steps=32))
    run = serialization.load(self.workdir)
    self.assertEqual(schema.config_hash(run), CONFIG['config_hash'])

    summary = self.summary()
    self.assertEqual(summary['status'], 'ok')
    self.assertGreaterEqual(of_kind(added, 'finished')[0]['global_step'], 32)
    self.assertEqual(summary['merges'], len(of_kind(after, 'merge')))
    self.assertGreater(summary['merges'], SUMMARY['merges'])
    self.assertTrue(math.isfinite(summary['eval_loss']))
    _, params = diloco_jax.load(self.workdir)
    self.assertEqual(digest(params), summary['params_digest'])
    self.command('replay')


if __name__ == '__main__':
  absltest.main()
