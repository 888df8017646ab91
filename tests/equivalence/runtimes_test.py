"""The same lock-step run in threads and in processes, by the real program."""

import json
import os
import pathlib
import signal
import subprocess
import sys
import tempfile

from absl.testing import absltest
from absl.testing import parameterized
import jax
import numpy as np
import pytest

from diloco_jax.storage import parameters

ROOT = pathlib.Path(__file__).resolve().parents[2]
TIMEOUT_S = 300

FLAGS = (
  '--config=experiments/configs/tiny.py',
  '--config.islands=2',
  '--config.metrics.eval_every_s=0',
)
DILOCO = (
  '--config.preset=diloco',
  '--config.steps=5',
  '--config.sync.fragments=1',
  '--config.sync.period=2',
  '--config.sync.overlap=0',
)
STREAMING = (
  '--config.preset=streaming_diloco',
  '--config.steps=5',
  '--config.sync.fragments=2',
  '--config.sync.period=2',
  '--config.sync.overlap=1',
)
ASYNC = (
  '--config.preset=async_diloco',
  '--config.steps=40',
  '--config.sync.fragments=1',
  '--config.sync.period=5',
)
DATA_PARALLEL = ('--config.preset=data_parallel', '--config.steps=20')

# Relative to the largest value of each tensor. Both compute in f32, but XLA
# may divide the work of an operation otherwise where islands have other
# numbers of cores: a few roundings of 6e-8 in each of five steps.
TOLERANCE = 1e-5


def train(*words):
  """Runs the program in a process group of its own, which ends with it."""
  process = subprocess.Popen(
    [sys.executable, '-m', 'diloco_jax', 'train', *FLAGS, *words],
    cwd=ROOT,
    stdout=subprocess.PIPE,
    stderr=subprocess.STDOUT,
    text=True,
    start_new_session=True,
  )
  try:
    output, _ = process.communicate(timeout=TIMEOUT_S)
  except BaseException:
    os.killpg(process.pid, signal.SIGKILL)
    process.wait()
    raise
  assert process.returncode == 0, output


@pytest.mark.slow
class RuntimesTest(parameterized.TestCase):
  def setUp(self):
    super().setUp()
    self.folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
    self.text = self.folder / 'text.txt'
    words = np.random.default_rng(0).choice(['to ', 'be ', 'or ', 'not '], 4000)
    self.text.write_text(''.join(words), encoding='utf-8')

  @parameterized.parameters((ASYNC, 'threads'), (DATA_PARALLEL, 'processes'))
  def test_presets_that_owe_nobody_a_bit(self, preset, runtime):
    """Who comes first is left to the machine; what must come out is not."""
    workdir = self.folder / 'run'
    train(
      *preset,
      f'--config.launch.runtime={runtime}',
      f'--config.data.path={self.text}',
      f'--workdir={workdir}',
    )
    summary = json.loads((workdir / 'summary.json').read_text())
    self.assertEqual(summary['status'], 'ok')
    self.assertLess(summary['eval_loss'], 4.5)  # 5.5 untrained
    self.assertEqual(
      summary['tokens_trained'],
      summary['tokens_merged']
      + summary['tokens_lost']
      + summary['tokens_pending'],
    )
    if preset is ASYNC:
      self.assertGreaterEqual(summary['merges'], 2 * 40 // 5 - 2)
    else:
      self.assertEqual(summary['inner_steps_total'], 20)

  def test_threads_and_processes_agree_on_streaming_diloco(self):
    preset, merges = STREAMING, 6
    folder, text = self.folder, self.text
    models, summaries = [], []
    for runtime in ('threads', 'processes'):
      workdir = folder / runtime
      train(
        *preset,
        f'--config.launch.runtime={runtime}',
        f'--config.data.path={text}',
        f'--workdir={workdir}',
      )
      models.append(parameters.load(workdir / 'model'))
      summaries.append(json.loads((workdir / 'summary.json').read_text()))

    for key in ('inner_steps_total', 'merges', 'tokens_merged'):
      self.assertEqual(summaries[0][key], summaries[1][key], key)
    self.assertEqual(summaries[0]['inner_steps_total'], 10)
    self.assertEqual(summaries[0]['merges'], merges)
    one, other = map(jax.tree.leaves_with_path, models)
    self.assertEqual([x for x, _ in one], [x for x, _ in other])
    for (path, x), (_, y) in zip(one, other, strict=True):
      np.testing.assert_allclose(
        x, y, rtol=0, atol=TOLERANCE * np.abs(y).max(), err_msg=str(path)
      )


if __name__ == '__main__':
  absltest.main()
