"""Every study that runs in virtual time runs, a few steps of it."""

import concurrent.futures
import csv
import json
import os
import pathlib
import runpy
import subprocess
import sys
from unittest import mock

from absl.testing import absltest
from absl.testing import parameterized
import pytest

from diloco_jax.sweeps import design
from diloco_jax.sweeps import sweep
from experiments import results
from experiments import study

ROOT = pathlib.Path(__file__).parents[1]
STUDIES = sorted(
  str(path.relative_to(ROOT))
  for path in ROOT.glob('experiments/**/run.py')
  if 'study.main' in path.read_text('utf-8')
)

FLEETS = sorted(
  path.parent.name for path in ROOT.glob('experiments/studies/fleet/*/run.py')
)


@pytest.mark.parametrize(
  ('config', 'arms'),
  [
    ('configs/study.py', 'studies/ablation/arms.py'),
    ('configs/study.py', 'studies/scaling/arms.py'),
  ],
)
def test_the_published_sweeps_have_a_row_for_each_arm(config, arms):
  base = runpy.run_path(str(ROOT / 'experiments' / config))['get_config']()
  path = ROOT / 'experiments' / arms
  runs = design.runs(base, {}, sweep.load_arms(path), [1], baseline=False)
  with path.with_name('results.csv').open() as file:
    published = {x['arm'] for x in csv.DictReader(file) if x['status'] == 'ok'}
  assert published == {x.arm for x in runs}


class RerunTest(parameterized.TestCase):
  def setUp(self):
    super().setUp()
    self.study = study.Study(
      folder=pathlib.Path(self.create_tempdir().full_path),
      runs=lambda steps, seeds, _: [
        study.Run(study.Arm(x), y, steps) for x in ('one', 'two') for y in seeds
      ],
      tables=str, smoke=(), curves=dict,
    )  # fmt: skip
    with mock.patch.object(results, 'commit', return_value='older'):
      self.keep('one', 2.0)
      self.keep('two', 3.0)

  def keep(self, arm, loss):
    line = {'arm': arm, 'seed': 0, 'steps': 600, 'eval_loss': loss}
    results.keep(self.study.folder, line)

  def missing(self, *words):
    args = study.parse(self.study, 'doc', ['--seeds=0', *words])
    return [run.key for run in study.missing(self.study, args)]

  def test_only_what_is_asked_for_and_has_no_line_is_run(self):
    self.assertEmpty(self.missing())
    self.assertEqual(self.missing('--steps=9', '--arms=tw'), [('two', 0, 9)])

  def test_a_rerun_replaces_lines_one_by_one_and_resumes(self):
    self.assertLen(self.missing('--again'), 2)
    self.keep('one', 1.0)
    self.assertEqual(self.missing('--again'), [('two', 0, 600)])
    rows = results.read(self.study.folder)
    self.assertEqual([x['eval_loss'] for x in rows], [1.0, 3.0])

  @parameterized.parameters('--arms=three', '--seeds=a', '--jobs=0')
  def test_a_mistake_ends_with_code_two(self, word):
    with self.assertRaises(SystemExit) as raised:
      self.missing(word)
    self.assertEqual(raised.exception.code, 2)


def smoke(path):
  return subprocess.run(
    [sys.executable, path, '--smoke'],
    cwd=ROOT, capture_output=True, text=True, check=False,
  )  # fmt: skip


class SmokeTest(absltest.TestCase):
  @pytest.mark.extended
  def test_every_study(self):
    """Each uses little more than one core, so there is one for each."""
    with concurrent.futures.ThreadPoolExecutor(os.cpu_count()) as pool:
      for path, done in zip(STUDIES, pool.map(smoke, STUDIES), strict=True):
        with self.subTest(path):
          self.assertEqual(done.returncode, 0, done.stderr[-2000:])
          for line in done.stdout.splitlines():
            row = json.loads(line)
            self.assertBetween(row['eval_loss'], 1.0, 5.6)
            self.assertGreater(row['merges'], 0)


@pytest.mark.slow
@pytest.mark.extended
class ShardsBenchTest(absltest.TestCase):
  def test_smoke(self):
    out = pathlib.Path(self.create_tempdir().full_path) / 'rows.jsonl'
    subprocess.run(
      [sys.executable, 'experiments/benchmarks/shards.py', '--smoke',
       f'--out={out}'],
      cwd=ROOT, check=True, stdout=subprocess.DEVNULL,
    )  # fmt: skip
    (row,) = map(json.loads, out.read_text('utf-8').splitlines())
    self.assertEqual(
      (row['islands'], row['fragments'], row['shards']), (2, 4, 2)
    )
    self.assertGreater(row['bytes_merged'], 0)
    self.assertGreater(row['shards_cpu_s'], 0)


class FleetTest(parameterized.TestCase):
  @parameterized.parameters(*FLEETS)
  @pytest.mark.extended
  def test_the_committed_lines_come_out_again(self, name):
    folder = ROOT / 'experiments' / 'studies' / 'fleet' / name
    out = pathlib.Path(self.create_tempdir().full_path) / 'again.csv'
    subprocess.run(
      [sys.executable, folder / 'run.py', f'--out={out}'],
      cwd=ROOT, check=True, stdout=subprocess.DEVNULL,
    )  # fmt: skip
    again, committed = (
      list(csv.reader(path.read_text('utf-8').splitlines()))
      for path in (out, folder / 'results.csv')
    )
    self.assertEqual(again, committed)


if __name__ == '__main__':
  absltest.main()
