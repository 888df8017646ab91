"""Runs the example of a user's task, outer optimizer and merge rule."""

import os
import shutil
import signal
import subprocess
import sys

from absl.testing import absltest
from absl.testing import parameterized
import jax
import numpy as np
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax.config import files
from diloco_jax.runs import assembly
from diloco_jax.runs import loading
from diloco_jax.runs.directory import checkpoints
from diloco_jax.syncer import snapshots
from tests import docs_test
from tests import projects
from tests.cli import train_test
from tests.runtimes.processes import ray_cluster_test
from tests.runtimes.processes.multihost_test import wait_until

pytestmark = pytest.mark.integration

FILES = sorted(train_test.ROOT.glob('experiments/bring_your_own/spirals*.py'))
STILL = 'import optax\n\ndef rule(options):\n  return optax.set_to_zero()\n'
DIVERGING = """
import jax.numpy as jnp
import optax

def rule(options):
  return optax.sgd(lambda count: jnp.where(count < 2, 1.0, jnp.nan))
"""
LOAD = """
import diloco_jax
task, params = diloco_jax.load('run')
print(type(task.module(params)).__name__)
"""


class SpiralsTest(parameterized.TestCase):
  def setUp(self):
    super().setUp()
    self.project = projects.make(self, still=STILL)
    for file in FILES:
      shutil.copy(file, self.project)
    self.config = self.project / 'spirals_config.py'

  def start(self, runtime, *flags, workdir=None):
    if runtime == 'ray':
      pytest.importorskip('ray')
      flags += ('--config.launch.ray_cpus=0.25',)
    return train_test.Running(
      self, f'--config.launch.runtime={runtime}', '--config.islands=2',
      '--config.launch.pin_cores=false', '--config.metrics.eval_every_s=0.0',
      '--config.metrics.tensorboard=false', *flags,
      workdir=workdir, config=self.config,
    )  # fmt: skip

  def finish(self, run, expected=0):
    code, output = run.finish()
    self.assertEqual(code, expected, output)
    return output

  def assert_initial(self, task, params):
    start = assembly.start_params(task, 0)
    jax.tree.map(np.testing.assert_array_equal, params, start)

  def run_here(self, runtime, **changes):
    config, _ = files.load(str(self.config))
    config.launch.step_floor_ms = 0.0
    config.metrics.tensorboard = False
    config.update_from_flattened_dict(changes)
    run = config_lib.resolve(config)
    task = assembly.make_task(run)
    return task, diloco_jax.run(task, run, runtime)

  def test_the_example_is_short(self):
    self.assertLen(FILES, 2)
    self.assertLess(sum(len(x.read_text().splitlines()) for x in FILES), 100)

  def test_the_model_learns_and_the_merge_ignores_an_outlier(self):
    task, result = self.run_here('virtual', steps=150)
    spirals = sys.modules['spirals']
    model = task.module(result.params)
    _, metrics = spirals.loss(model, spirals.points(512, seed=99))
    self.assertGreater(metrics['accuracy'], 0.9)
    deltas = [{'w': np.float32(x)} for x in (1, 1e9, 3, -5)]
    self.assertEqual(spirals.trimmed_mean(deltas, np.ones(4)), {'w': 2})

  @parameterized.parameters(('virtual', 1), ('threads', 1), ('threads', 2))
  def test_set_to_zero_in_this_process(self, runtime, shards):
    changes = {'outer.rule': 'still:rule', 'sync.shards': shards}
    task, result = self.run_here(runtime, steps=24, islands=2, **changes)
    self.assertIn('merge', [x['kind'] for x in result.tape])
    self.assert_initial(task, result.params)

  def merges_and_schedule(self, workdir):
    """Checks the newest snapshot's schedules, and returns their positions."""
    run = loading.configuration(workdir)
    shapes = assembly.param_shapes(assembly.make_task(run), run.seed)
    run_id = checkpoints.run_id((workdir / 'token').read_text())
    stored = checkpoints.open_snapshots(
      assembly.layout(run, shapes), workdir, run_id
    )
    held, pieces = next(stored.usable(snapshots.verified))
    counts = [
      int(x) for p in pieces for k, x in p.outer.items() if k.endswith('count')
    ]
    self.assertEqual(counts, [version.merges for version, _ in held])
    return np.array(counts)

  def check_kills_and_resume(self, runtime):
    merged = ray_cluster_test.merged
    # The run cannot end by itself, so it waits for every restart. It takes no
    # snapshot, so the syncer loses the state of its optimizer.
    flags = (runtime, '--config.checkpoint.every_s=3600.0')
    run = self.start(*flags, '--config.steps=1000000')
    wait_until(run, lambda: merged(run, 0, since=6) and merged(run, 1))
    os.kill(run.pid('island', 1), signal.SIGKILL)
    wait_until(run, lambda: merged(run, 1, 2))
    os.kill(run.pid('syncer', 0), signal.SIGKILL)
    run.wait_for_kind('recovered')
    count = len(run.lines('merge'))
    wait_until(run, lambda: merged(run, 0, since=count + 2))
    run.process.send_signal(signal.SIGINT)
    self.finish(run, 130)
    self.assertCountEqual(
      [x['target'] for x in run.summary()['faults'] if x['kind'] == 'death'],
      ['island_1', 'syncer'],
    )
    before = self.merges_and_schedule(run.workdir)
    self.assertGreater(before.sum(), 6)

    steps = max(x['global_step'] for x in run.lines('merge')) + 120
    run = self.start(*flags, f'--config.steps={steps}', workdir=run.workdir)
    self.finish(run)
    np.testing.assert_array_less(before, self.merges_and_schedule(run.workdir))
    return run.workdir

  @pytest.mark.slow
  @pytest.mark.extended
  def test_kills_and_resume_in_processes_then_use_from_elsewhere(self):
    workdir = self.check_kills_and_resume('processes')

    def output(*words):
      done = subprocess.run(
        [sys.executable, *words], cwd=workdir.parent, text=True,
        env=os.environ | {'PYTHONPATH': str(train_test.ROOT)},
        capture_output=True, check=False, timeout=train_test.TIMEOUT_S,
      )  # fmt: skip
      self.assertEqual(done.returncode, 0, done.stderr)
      return done.stdout

    self.assertEqual(output('-c', LOAD), 'Classifier\n')
    evaluation = output('-m', 'diloco_jax', 'evaluate', '--workdir=run')
    self.assertIn('accuracy', evaluation)

  @pytest.mark.slow
  @pytest.mark.extended
  def test_kills_and_resume_on_ray(self):
    self.check_kills_and_resume('ray')

  @pytest.mark.slow
  @pytest.mark.extended
  def test_nan_fails_the_run_and_corrected_code_resumes_it(self):
    module = self.project / 'diverging.py'
    module.write_text(DIVERGING)
    flags = ('--config.outer.rule=diverging:rule', '--config.steps=200')
    run = self.start('processes', *flags)
    output = self.finish(run, 1)
    self.assertIn('syncer is not started again', output)
    self.assertIn('outer.rule: got NaN or infinity', output)
    self.assertEmpty(list(run.workdir.glob('model/*')))
    module.write_text(DIVERGING.replace('jnp.nan', '0.5'))
    self.finish(self.start('processes', *flags, workdir=run.workdir))
    for leaf in jax.tree.leaves(diloco_jax.load(run.workdir).params):
      self.assertTrue(np.isfinite(leaf).all())


class ManualTest(absltest.TestCase):
  def test_the_examples_train_a_model(self):
    page = (train_test.ROOT / 'docs' / 'extending.md').read_text('utf-8')
    settings, *parts = [
      code for x, code in docs_test.CODE_BLOCK.findall(page) if x == 'python'
    ]
    tasks = (train_test.ROOT / 'docs' / 'tasks.md').read_text('utf-8')
    blocks = docs_test.CODE_BLOCK.findall(tasks)
    parts += [code for _, code in blocks if 'def make_task' in code]
    project = projects.make(self, settings=settings, mine='\n'.join(parts))
    config, _ = files.load(str(project / 'settings.py'))
    config.islands, config.steps, config.inner.lr = 2, 72, 0.1
    config.sync.period, config.sync.fragments = 6, 1
    config.metrics.tensorboard = False
    run = config_lib.resolve(config)
    result = diloco_jax.run(assembly.make_task(run), run, 'virtual')
    np.testing.assert_allclose(result.params['kernel'], 1.0, atol=0.2)


if __name__ == '__main__':
  absltest.main()
