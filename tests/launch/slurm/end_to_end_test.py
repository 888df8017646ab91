"""Runs on a real Slurm cluster: cancelled jobs, time limits and hand-overs."""

import json
import pathlib
import shutil
import tempfile

import pytest

from diloco_jax.telemetry import jsonl
from tests.launch.slurm import cluster as cluster_lib
from tests.launch.slurm.cluster import wait_for

pytestmark = [
  pytest.mark.slow,
  pytest.mark.skipif(not cluster_lib.IS_AVAILABLE, reason=cluster_lib.WHY_NOT),
]
TINY = (
  '--config=tiny',
  '--config.launch.runtime=processes',
  '--config.metrics.final_eval_tokens=256',
)


@pytest.fixture(scope='module')
def cluster():
  folder = pathlib.Path(tempfile.mkdtemp())  # A socket's path must be short.
  with cluster_lib.Cluster(folder, nodes=2) as started:
    yield started
  shutil.rmtree(folder)


def incarnation(workdir, index):
  """Returns how often an island has joined."""
  path = workdir / 'metrics' / 'starts' / f'island_{index}.jsonl'
  return len(jsonl.LineTail(path).poll()) if path.exists() else 0


def finish(cluster, workdir):
  """Waits until no job is left, and returns the summary and the log."""
  wait_for(lambda: not cluster.jobs(), 'the end of the run', 1500)
  log = (workdir / 'slurm' / 'syncer.log').read_text()
  assert (workdir / 'summary.json').exists(), log
  return json.loads((workdir / 'summary.json').read_text()), log


def lose_two_islands(cluster, workdir):
  """Cancels island 0, lets island 1 reach its limit, and waits for both."""
  wait_for(lambda: all(incarnation(workdir, k) for k in (0, 1)), 'two islands')
  cancelled, limited = (cluster.running(f'island_{k}') for k in (0, 1))
  cluster.run('scancel', cancelled)
  cluster.run('scontrol', 'update', f'JobId={limited}', 'TimeLimit=1')
  wait_for(
    lambda: all(incarnation(workdir, k) > 1 for k in (0, 1)), 'both to return'
  )
  assert cluster.running('island_0') not in (None, cancelled)
  assert cluster.running('island_1') not in (None, limited)
  return limited


def test_a_run_outlives_each_of_its_jobs(cluster, tmp_path):
  workdir = tmp_path / "the run's 100%j"
  flags = *TINY, f'--workdir={workdir}', '--config.launch.step_floor_ms=200'
  endless = *flags, '--config.steps=100000'
  # The islands wait in the queue for longer than a process may take to start.
  held = (
    '--island_sbatch=--begin=now+45',
    '--config.launch.restart.start_timeout_s=35',
    '--config.launch.restart.backoff_max_s=10',
  )
  assert 'submitted' in cluster.launch(*endless, *held).stdout
  assert 'already in the queue' in cluster.launch(*endless).stdout
  wait_for(
    lambda: incarnation(workdir, 0) and incarnation(workdir, 1), 'islands'
  )
  islands = [cluster.running(f'island_{k}') for k in (0, 1)]
  first = cluster.running('syncer')
  assert 'has not come up' not in (workdir / 'slurm' / 'syncer.log').read_text()

  # The first successor can neither open its log nor read the run.
  broken = workdir / 'slurm' / 'syncer.log', workdir / 'config.json'
  for path in broken:
    path.rename(path.with_suffix('.away'))
    path.mkdir()
  cluster.run('scancel', first)

  def failed():
    listed = cluster.jobs('--states=FAILED')
    return [x for x in listed if x[1] == 'syncer' and x[0] != first]

  wait_for(failed, 'a successor that fails')
  for path in broken:
    path.rmdir()
    path.with_suffix('.away').rename(path)
  tape = workdir / 'tape' / 'syncer.jsonl'
  wait_for(lambda: tape.read_text().count('"run_started"') > 1, 'a successor')
  merges = tape.read_text().count('"merge"')
  wait_for(lambda: tape.read_text().count('"merge"') > merges + 4, 'merges')
  assert [cluster.running(f'island_{k}') for k in (0, 1)] == islands

  done = cluster.launch(f'--workdir={workdir}', '--cancel')
  assert done.returncode == 0, done.stderr
  summary, log = finish(cluster, workdir)
  assert summary['status'] == 'interrupted', log
  assert (workdir / 'model').is_dir()

  shorter = *flags, f'--config.steps={summary["inner_steps_total"] // 2 + 20}'
  done = cluster.launch(*shorter)
  assert 'submitted' in done.stdout, done.stderr
  summary, log = finish(cluster, workdir)
  assert summary['status'] == 'ok', log
  assert summary['eval_loss'] is not None
  assert 'is complete' in cluster.launch(*shorter).stdout
  assert not cluster.jobs()


def test_an_island_that_is_given_a_gpu_does_not_use_the_cpu(cluster, tmp_path):
  done = cluster.launch(*TINY, f'--workdir={tmp_path}', '--gpus=1')
  assert done.returncode == 0, done.stderr
  summary, log = finish(cluster, tmp_path)
  assert (summary['status'], summary['merges']) == ('failed', 0)
  assert 'got none that JAX can use' in log
  assert 'where the GPUs did not start' in log
  assert 'a job cannot be submitted' not in log


def test_a_job_that_slurm_refuses_is_an_error_before_any_is_queued(
  cluster, tmp_path
):
  done = cluster.launch(*TINY, f'--workdir={tmp_path}', '--gpus=64',
                        '--config.data.batch=64')  # fmt: skip
  assert done.returncode == 2
  assert "an island's job" in done.stderr
  assert not cluster.jobs()


@pytest.mark.extended
def test_a_run_waits_for_drained_nodes(cluster, tmp_path):
  update = 'scontrol', 'update', 'NodeName=n0,n1'
  cluster.run(*update, 'State=DRAIN', 'Reason=test')
  try:
    done = cluster.launch(*TINY, f'--workdir={tmp_path}')
    assert done.returncode == 0, done.stderr
    assert len(cluster.jobs()) == 1
  finally:
    cluster.launch(f'--workdir={tmp_path}', '--cancel')
    cluster.run(*update, 'State=RESUME')


@pytest.mark.extended
def test_an_island_of_two_nodes(cluster, tmp_path):
  flags = '--nodes=2', '--config.islands=1', '--config.data.batch=4'
  done = cluster.launch(*TINY, f'--workdir={tmp_path}', *flags)
  assert done.returncode == 0, done.stderr
  summary, log = finish(cluster, tmp_path)
  assert summary['status'] == 'ok', log
  assert 'compiling for 2 CPU devices' in log


@pytest.mark.extended
def test_the_quickstart_with_a_cancelled_job_and_a_time_limit(
  cluster, tmp_path
):
  flags = '--config=quickstart', '--config.launch.step_floor_ms=400'
  done = cluster.launch(
    *flags, f'--workdir={tmp_path}', '--sbatch=--signal=TERM@0'
  )
  assert done.returncode == 0, done.stderr
  limited = lose_two_islands(cluster, tmp_path)
  assert (limited, 'island_1', 'TIMEOUT') in cluster.jobs('--states=all')
  summary, log = finish(cluster, tmp_path)
  print(log, summary)
  assert summary['status'] == 'ok', log
  assert summary['eval_loss'] < 2.0
