"""What is loaded from a run that has trained since it last exported."""

import shutil

import numpy as np
import pytest

import diloco_jax
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.saved_models import newest
from tests.runs.directory import resume_test as runs

pytestmark = pytest.mark.integration


def params_of(folder):
  return {
    k: np.asarray(x) for k, x in diloco_jax.load(folder, runs.TASK)[1].items()
  }


def killed(tmp_path, **how):
  """Returns a resumed run that was killed just before its second export."""
  run_dir = RunDir(shutil.copytree(runs.trained(2, **how), tmp_path / 'run'))
  for shard in range(how.get('shards', 1)):
    tape = run_dir.shard(shard).syncer_tape
    text = tape.read_text()
    end = text.rindex('\n', 0, text.rindex('"kind":"exported"'))
    tape.write_text(text[: end + 1])
    shutil.rmtree(run_dir.shard_model(shard), ignore_errors=True)
  shutil.rmtree(run_dir.model)
  shutil.copytree(runs.trained(1, **how) / 'model', run_dir.model)
  return run_dir


@pytest.mark.parametrize('how', [{}, {'shards': 2}])
def test_a_killed_run_gives_its_last_snapshot(how, tmp_path, capsys):
  run_dir = killed(tmp_path, **how)
  assert newest.has_ended(runs.trained(2, **how))
  assert not newest.has_ended(run_dir.root)
  capsys.readouterr()
  wanted = params_of(runs.trained(2, **how))
  assert not capsys.readouterr().err
  unfinished = run_dir.checkpoints_of('syncer') / '9.orbax-checkpoint-tmp'
  unfinished.mkdir()
  np.testing.assert_equal(params_of(run_dir.root), wanted)
  assert 'the newest checkpoint in' in capsys.readouterr().err
  shutil.rmtree(run_dir.model)
  np.testing.assert_equal(params_of(run_dir.root), wanted)
  assert unfinished.exists()  # A running syncer may be writing it.


def test_without_a_snapshot_the_step_of_the_model_is_named(tmp_path, capsys):
  run_dir = killed(tmp_path)
  runs.spoil(run_dir.checkpoints)
  np.testing.assert_equal(params_of(run_dir.root), params_of(runs.trained(1)))
  (exported,) = runs.lines(run_dir.root, 'exported')
  expected = f'model is from step {exported["global_step"]},'
  assert expected in capsys.readouterr().err


def test_exports_that_were_not_gathered_are_loaded(tmp_path):
  whole = runs.trained(2, shards=2)
  run_dir = RunDir(shutil.copytree(whole, tmp_path / 'run'))
  shutil.rmtree(run_dir.model)
  shutil.copytree(runs.trained(1, shards=2) / 'model', run_dir.model)
  run_dir.gathered.unlink()
  np.testing.assert_equal(params_of(run_dir.root), params_of(whole))


def test_a_resume_removes_the_results_of_the_earlier_end(tmp_path):
  run_dir = RunDir(shutil.copytree(runs.trained(1), tmp_path / 'run'))
  run_dir.summary.write_text('{}')
  run_dir.report.write_text('')
  runs.train(run_dir.root, runs.make_run(runs.STEPS + 8))
  assert not run_dir.summary.exists() and not run_dir.report.exists()
