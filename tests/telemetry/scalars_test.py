"""A task's metrics, from a step to the JSONL file, TensorBoard and the report."""

import json
import math
import pathlib
import tempfile
import threading

from absl.testing import parameterized
import numpy as np

from diloco_jax.errors import UserError
from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry import metrics
from diloco_jax.telemetry import scalars
from diloco_jax.telemetry.analysis import overview
from diloco_jax.telemetry.analysis import reader
from diloco_jax.telemetry.analysis import summary
from diloco_jax.telemetry.display import report


class Pending:
  """A scalar that a device is still computing."""

  def __init__(self):
    self.is_read, self.is_ready = threading.Event(), threading.Event()

  def __float__(self):
    self.is_read.set()
    assert self.is_ready.wait(30)
    return 7.0


class ScalarsTest(parameterized.TestCase):
  def setUp(self):
    super().setUp()
    folder = self.enter_context(tempfile.TemporaryDirectory())
    self.paths = RunDir(pathlib.Path(folder))
    self.path = self.paths.metrics_of('island_0')

  def log(self, steps, tensorboard=None):
    writer = metrics.MetricsWriter(self.path, tensorboard)
    log = metrics.IslandMetrics(writer, 1, lambda: 1.0, background=False)
    for step, own in enumerate(steps, 1):
      log.step(step, 10 * step, 2.0, 0.0, 0.1, metrics=own)
    log.close()
    return reader.read_rows(self.path)

  def test_a_row_has_the_means_and_the_last_learning_rate(self):
    (row,) = self.log(
      [
        {'accuracy': 0.25, 'grad_norm': 1, 'learning_rate': 0.1, 'rare': 5},
        {'accuracy': np.float32(0.75), 'grad_norm': 2, 'learning_rate': 0.2},
      ]
    )
    self.assertEqual(row['train_accuracy'], 0.5)
    self.assertEqual(row['train_rare'], 5)
    self.assertEqual((row['grad_norm'], row['learning_rate']), (1.5, 0.2))

  def test_no_name_replaces_a_built_in_key(self):
    (plain,) = self.log([{}])
    self.assertEmpty([key for key in plain if key.startswith(scalars.TRAIN)])
    _, row = self.log([dict.fromkeys([*plain, 'self', 'metrics'], -1.0)])
    self.assertEqual({key: row[key] for key in plain}, plain)
    self.assertEqual(row['train_loss'], -1.0)

  def test_non_finite_values_are_null(self):
    (row,) = self.log([{'a': math.nan, 'b': math.inf, 'c': 1.0}])
    self.assertEqual([row[f'train_{x}'] for x in 'abc'], [None, None, 1.0])

  def test_tensorboard_gets_them(self):
    folder = self.paths.tensorboard_of('island_0')
    self.log([{'accuracy': 0.5, 'grad_norm': 1.0}], folder)
    (events,) = folder.iterdir()
    for tag in (b'train_accuracy', b'grad_norm'):
      self.assertIn(tag, events.read_bytes())

  def test_steps_go_on_while_a_value_is_not_ready(self):
    log = metrics.IslandMetrics(metrics.MetricsWriter(self.path), 1, lambda: 0)
    value = Pending()
    log.step(1, 1, 2.0, 0.0, 0.1, metrics={'late': value})
    log.flush()
    self.assertTrue(value.is_read.wait(30))
    for step in range(2, 1000):  # More rows than the queue holds.
      log.step(step, step, 2.0, 0.0, 0.1, metrics={'late': 1.0})
    value.is_ready.set()
    log.close()
    rows = reader.read_rows(self.path)
    self.assertEqual(rows[0]['train_late'], 7.0)
    self.assertEqual(sum(row['steps'] for row in rows), 999)

  @parameterized.parameters(
    ([1.0], 'got list'),
    ({1: 1.0}, 'a name of type int'),
    ({'a': np.zeros(3)}, r"metrics\['a'\]: got shape \(3,\)"),
    ({'a': {'b': 1.0}}, 'got dict'),
    ({'a': 'high'}, 'got str'),
  )
  def test_what_is_no_scalar_is_refused(self, given, message):
    with self.assertRaisesRegex(UserError, message):
      scalars.check(given)

  def test_the_report_charts_them_and_names_stay_text(self):
    name = '<b>recall</b> & "more"'
    self.log([{name: 0.5, 'grad_norm': 1.0, 'learning_rate': 0.1}])
    row = {'t_s': 1, 'global_step': 1}
    evaluation = {'eval_loss': 2, 'eval_f1': 0.5, 'eval_loss_reference': 9}
    self.paths.evaluator_metrics.write_text(json.dumps(row | evaluation) + '\n')
    merge = {'pseudo_gradient_norm': 3, 'pseudo_gradient_cosine': 0.5}
    self.paths.syncer_metrics.write_text(json.dumps(row | merge) + '\n')
    run = overview.load(self.paths.root)
    page = report.render(run)
    self.assertNotIn('<b>', page)
    for title in (
      '&lt;b&gt;recall&lt;/b&gt; &amp; &#34;more&#34;', 'f1', 'Gradient norm',
      'Learning rate', 'Pseudo-gradient norm', 'Cosine between islands',
    ):  # fmt: skip
      self.assertIn(f'<h3>{title}</h3><svg', page)
    totals = summary.summary_of(run)
    self.assertEqual(totals['eval_f1'], 0.5)
    self.assertIsNone(totals['eval_loss_reference'])
