"""`compare`, from its command line."""

import contextlib
import io
import json
import pathlib
import shutil
import sys

from absl.testing import absltest

from diloco_jax import main
from diloco_jax.migrations.settings import ADDED
from diloco_jax.telemetry.analysis import comparison
from diloco_jax.telemetry.analysis import overview
from diloco_jax.telemetry.display import svg
from tests.compatibility import archives
from tests.telemetry import synthetic_run
from tests.telemetry import whole_runs

RELEASED = archives.shared('v0_1_0') / 'run'


def test_long_and_short_runs_are_smoothed_alike():
  def curve(first, last):
    steps = [*range(first, last)]
    return comparison.Curve(steps, steps, [k % 7 for k in steps])

  long, short = comparison.smoothed([curve(0, 1001), curve(500, 600)])
  assert short.losses[0] == sum(k % 7 for k in range(500, 510)) / 10
  assert short == tuple(x[50:60] for x in long)


def test_only_a_few_finite_points_get_markers():
  def markers(losses):
    series = svg.Series('a', range(len(losses)), losses, markers=True)
    return svg.line_chart('', [series], '', '').count('<circle')

  assert (markers([3.0, None, 2.0]), markers([2.0] * 100)) == (2, 0)


class CompareTest(absltest.TestCase):
  def setUp(self):
    super().setUp()
    self.root = pathlib.Path(self.create_tempdir().full_path).absolute()
    self.out = self.root / 'page.html'

  def copy(self, name, **settings):
    folder = self.root / name
    ignore = shutil.ignore_patterns('checkpoints', 'model')
    shutil.copytree(RELEASED, folder, ignore=ignore)
    stored = json.loads((folder / 'config.json').read_text())
    for path, value in settings.items():
      *sections, key = path.split('.')
      tree = stored['config']
      for section in sections:
        tree = tree.setdefault(section, {})
      tree[key] = value
    (folder / 'config.json').write_text(json.dumps(stored))
    return folder

  def compare(self, *words):
    text = io.StringIO()
    argv = ['', 'compare', '--out', str(self.out), *map(str, words)]
    with contextlib.redirect_stdout(text), contextlib.redirect_stderr(text):
      code = main.main(argv)
    return code, text.getvalue()

  def test_only_settings_that_differ_are_listed(self):
    changes = dict(ADDED) | {'inner.lr': 0.5}
    old, new = self.copy('old'), self.copy('new', **changes)
    before = {x: x.stat().st_mtime_ns for x in old.rglob('*')}
    code, text = self.compare(old, new)
    self.assertEqual(code, 0)
    settings, results, _ = text.split('\n\n')
    self.assertEqual(
      settings.split(), ['setting', 'old', 'new', 'inner.lr', '0.02', '0.5']
    )
    self.assertRegex(results, r'eval_loss +3.03535 +3.03535')
    self.assertEqual(self.out.read_text().count('class="series"'), 8)
    self.assertEqual({x: x.stat().st_mtime_ns for x in old.rglob('*')}, before)

  def test_data_parallelism_has_the_traffic_of_an_all_reduce(self):
    baseline = self.copy('baseline', preset='data_parallel', islands=4)
    run = overview.load(baseline)
    parameters = sum(
      whole_runs.WholeRun(baseline).kind('machine')[0]['settings']['sizes']
    )
    rows = {
      x[0]: x[1:] for x in comparison.results([run, overview.load(RELEASED)])
    }
    self.assertEqual(rows['traffic'], ('computed', 'measured'))
    each = 2 * 3 / 4 * 4 * parameters * rows['global_step'][0]
    self.assertEqual(rows['bytes_up'][0], 4 * each)
    self.assertGreater(*rows['bytes_down'])
    self.assertEqual(rows['effective_h'][0], 1)

  def test_seeds_are_grouped(self):
    a, b = self.copy('a'), self.copy('b', seed=1)
    metrics = b / 'metrics' / 'evaluator.jsonl'
    rows = [json.loads(x) for x in metrics.read_text().splitlines()]
    metrics.write_text(
      ''.join(json.dumps(x | {'eval_loss': 3.0}) + '\n' for x in rows)
    )
    _, text = self.compare(a, b, self.copy('c', **{'inner.lr': 0.5}))
    self.assertRegex(text, r'a, b +3.0177 \(3.0000 to 3.0354\)\nc +3.0354\n')

  def test_an_unfinished_run_of_another_task_is_read_without_its_code(self):
    own = self.copy('<own>', task='own_module:task')
    (own / 'own_module.py').touch()
    self.enter_context(absltest.mock.patch('sys.path', [str(own), *sys.path]))
    for name in ('tape', 'metrics'):
      shutil.rmtree(own / name)
    for name in ('summary.json', 'processes.json'):
      (own / name).unlink()
    code, text = self.compare(RELEASED, own)
    self.assertEqual(code, 0)
    self.assertRegex(text, r'task +language_model +own_module:task')
    self.assertRegex(text, r'status +ok +unfinished')
    self.assertNotIn('own_module', sys.modules)
    self.assertNotIn('<own>', self.out.read_text())

  def test_curves_count_the_tokens_of_all_islands(self):
    synthetic_run.write_run(self.root / 'run')
    run = overview.load(self.root / 'run')
    total = sum(row['row_tokens'] for row in run.rows)
    training = comparison.training_curve(run)
    self.assertEqual(training.tokens, sorted(training.tokens))
    self.assertEqual(training.tokens[-1], total)
    self.assertEqual(comparison.held_out_curve(run).tokens[-1], total)

  def test_a_held_out_loss_stands_at_the_merge_that_made_its_model(self):
    run = overview.load(RELEASED)
    curve = comparison.held_out_curve(run)
    self.assertEqual([x['global_step'] for x in run.evaluator[:2]], [0, 4])
    # Each merge of this run adds two global steps.
    merges = whole_runs.WholeRun(RELEASED).kind('merge')
    self.assertEqual(curve.seconds[:2], [0, merges[1]['t_s']])
    self.assertEqual(curve.tokens[0], 0)

  def test_bad_input_exits_with_2_and_writes_nothing(self):
    run = self.copy('run')
    (self.root / 'config.json').write_text('{"config": "of a model"}')
    for words, message in (
      ((), 'RUN: got nothing'),
      ((run, self.root / 'absent'), 'absent: got no directory'),
      ((run / 'metrics',), 'metrics: got no run'),
      ((self.root,), 'got no run'),
      ((run / 'token',), 'token: got no directory'),
      ((run, f'--out={run}/report.html'), 'a file in the run'),
      ((run, f'--out={self.root}/plot.png'), 'another suffix'),
      ((run, '--outt=x'), 'did you mean --out'),
    ):
      with self.subTest(message):
        code, text = self.compare(*words)
        self.assertEqual(code, 2)
        self.assertIn(message, text)
    self.assertEmpty(list(self.root.rglob('*.html')))
