"""Metrics of whole runs, and their upload to Weights & Biases (offline)."""

import json
import os
import pathlib
import struct
import sys
from unittest import mock

from absl.testing import parameterized
import jax.numpy as jnp
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax.bucket import writing
from diloco_jax.errors import UserError
from diloco_jax.host.fs import locations
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.monitoring import tracking
from tests.data import object_store
from tests.runtimes import threads_test

OFFLINE = {'WANDB_MODE': 'offline', 'WANDB_ERROR_REPORTING': 'false'}


class MeasuredTask(threads_test.LineTask):
  def loss(self, params, state, batch, key, train):
    loss, _ = super().loss(params, state, batch, key, train)
    return loss, (state, {'double': 2 * loss, 'step': jnp.nan})


def records(path):
  """Yields the records of an offline run, which is a LevelDB log."""
  from wandb.proto import wandb_internal_pb2

  data, at, parts = path.read_bytes(), 7, b''
  while at + 7 <= len(data):
    if (left := -at % 32768) < 7:  # The padding of a block.
      at += left
    _, size, kind = struct.unpack_from('<IHB', data, at)
    parts += data[at + 7 : at + 7 + size]
    at += 7 + size
    if kind in (1, 4):  # A whole record, or its last part.
      yield wandb_internal_pb2.Record.FromString(parts)
      parts = b''


def values(items):
  return {
    x.key or '.'.join(x.nested_key): json.loads(x.value_json) for x in items
  }


class TrackingTest(parameterized.TestCase):
  def setUp(self):
    super().setUp()
    root = pathlib.Path(self.create_tempdir().full_path).absolute()
    self.paths = RunDir(root / 'run')
    homes = {f'WANDB_{x}_DIR': str(root) for x in ('CACHE', 'CONFIG', 'DATA')}
    self.enter_context(mock.patch.dict(os.environ, OFFLINE | homes))
    self.config = threads_test.make_config(steps=12)

  def train(self, runtime='virtual'):
    return diloco_jax.run(
      MeasuredTask(), self.config, runtime=runtime, workdir=self.paths.root
    )

  @parameterized.parameters('virtual', 'threads')
  @pytest.mark.integration
  def test_every_runtime_logs_the_metrics_of_the_right_step(self, runtime):
    self.config.metrics.tensorboard = True
    history = self.train(runtime).history
    self.assertGreater(history['syncer'][-1]['pseudo_gradient_norm'], 0)
    for who in ('island_0', 'island_1'):
      rows = [row for row in history[who] if row['steps']]
      self.assertNotEmpty(rows)
      for row in rows:
        self.assertAlmostEqual(row['train_double'], 2 * row['loss'])
        self.assertIsNone(row['train_step'])
        self.assertGreater(row['grad_norm'], 0)
        self.assertBetween(row['learning_rate'], 0, 0.1001)
      (events,) = self.paths.tensorboard_of(who).iterdir()
      self.assertIn(b'train_double', events.read_bytes())

  @parameterized.parameters('virtual', 'threads')
  def test_a_missing_library_is_one_error_before_the_start(self, runtime):
    self.config.metrics.wandb_project = 'lines'
    with (
      mock.patch.dict(sys.modules, wandb=None),
      self.assertRaisesRegex(UserError, 'wandb is not installed'),
    ):
      self.train(runtime)
    self.assertFalse(self.paths.root.exists())

  @parameterized.parameters(
    'raise SystemExit(1)', 'import signal; signal.pause()'
  )
  def test_an_upload_that_fails_or_hangs_is_one_warning(self, program):
    self.config.metrics.wandb_project = 'lines'
    self.paths.logs.mkdir(parents=True)
    command = (sys.executable, '-c', program)
    with (
      mock.patch.multiple(tracking, COMMAND=command, FINISH_S=0.5),
      mock.patch.object(tracking.logs, 'tell') as tell,
      tracking.uploading(config_lib.resolve(self.config), self.paths.root),
    ):
      pass
    events = [call.args[0] for call in tell.call_args_list]
    self.assertEqual(events.count(tracking.logs.WARNING), 1)

  @pytest.mark.slow
  @pytest.mark.extended
  def test_a_syncer_in_a_bucket_sends_the_metrics_of_the_others(self):
    self.config.metrics.wandb_project = 'lines'
    run = config_lib.resolve(self.config)
    with object_store.serve('gs') as store:
      os.environ[locations.STAGING_VARIABLE] = str(self.paths.root)
      url = f'{store.url}/run'
      with writing.staged(url) as folder:
        paths = RunDir(folder)
        paths.logs.mkdir(parents=True)
        paths.config.write_text(json.dumps({'config': {'sync': {}}}))
        writing._active[folder].mirror.upload()
        with (
          tracking.uploading(run, folder),
          writing.staged(url, 'evaluator') as own,
        ):
          (own / 'metrics').mkdir()
          (own / 'metrics/evaluator.jsonl').write_text('{"eval_loss": 1.5}\n')
    (path,) = folder.glob('wandb/offline-run-*/*.wandb')
    rows = [values(x.history.item) for x in records(path)]
    self.assertIn(1.5, [row.get('evaluator/eval_loss') for row in rows])

  @pytest.mark.slow
  def test_a_resumed_run_is_one_wandb_run_with_every_row_once(self):
    self.config.metrics.wandb_project = 'lines'
    self.config.inner.total_steps = 24
    self.train('threads')
    self.config.steps = 24
    result = self.train('threads')
    files = sorted(self.paths.root.glob('wandb/offline-run-*/*.wandb'))
    self.assertLen(files, 2)
    found = [record for path in files for record in records(path)]
    runs = {(x.run.project, x.run.run_id) for x in found if x.HasField('run')}
    self.assertEqual(
      runs, {('lines', json.loads(self.paths.wandb.read_text())['id'])}
    )
    rows = [values(x.history.item) for x in found]
    self.assertEqual(
      [row['island_0/loss'] for row in rows if 'island_0/loss' in row],
      [row['loss'] for row in result.history['island_0'] if row['steps']],
    )
    config = values(y for x in found for y in x.config.update)
    self.assertEqual(config['inner']['lr'], 0.1)
    summary = values(y for x in found for y in x.summary.update)
    self.assertEqual(summary['eval_loss'], result.summary['eval_loss'])
