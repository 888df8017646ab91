"""`.ci/gpu` is rehearsed at toy size on a CPU."""

import itertools
import json
import os
import pathlib
import subprocess
import sys

import pytest

from experiments.benchmarks.gpu import calls
from experiments.benchmarks.gpu import parts
from experiments.benchmarks.gpu import rows
from experiments.benchmarks.gpu import sweep
from experiments.benchmarks.gpu import trials

ROOT = pathlib.Path(__file__).parents[1]
pytestmark = pytest.mark.skipif(sys.platform != 'linux', reason='needs Linux')


def call(folder, *words):
  """Returns the exit code, the output and the rows."""
  path = f'{pathlib.Path(sys.executable).parent}:{os.environ["PATH"]}'
  # The jobs are users' programs, and import libraries that promote ranks.
  variables = {'PATH': path, 'JAX_NUMPY_RANK_PROMOTION': 'allow'}
  ended = subprocess.run(
    [ROOT / '.ci/gpu', '--toy', f'--out={folder}', *words],
    env=os.environ | variables,
    capture_output=True,
    text=True,
    check=False,
  )
  written = folder / 'rows.jsonl'
  found = rows.read(written) if written.exists() else []
  return ended.returncode, ended.stdout + ended.stderr, found


def rehearse(folder, names):
  recorded = rows.RECORDED.read_bytes()
  code, output, found = call(folder, '--limit_s=2400', *names)
  assert code == 0, output
  assert rows.RECORDED.read_bytes() == recorded
  assert all(x['commit'] and x['versions']['jax'] for x in found)
  untimed = 'checks', 'recipe', 'fp8_loss'
  timed = [x for x in found if not x['job'].startswith(untimed)]
  assert all(x['tokens_per_s'] > 0 for x in timed)
  return found


@pytest.mark.slow
@pytest.mark.extended
def test_a_job_of_each_kind(tmp_path):
  pytest.importorskip('torch')
  names = (
    'checks-one_program',
    'step-17m-muon',
    'torch_step-17m-documents',
    'island-178m',
    'virtual-17m-virtual-fedasync',
    'virtual-17m-one_program-parallel_adamw',
  )
  found = rehearse(tmp_path, names)
  assert {x['part'] for x in found} == parts.PARTS.keys() - {'recipe'}
  (island,) = (x for x in found if x['part'] == 'islands')
  assert island['rejoin']['entry'] == 'own_checkpoint'
  assert island['kill_to_step_s'] > 0


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.parametrize('part', parts.PARTS)
def test_every_job(tmp_path, part):
  pytest.importorskip('torch')
  jobs = {x._replace(size='').name for x in parts.PARTS[part]}
  assert len(rehearse(tmp_path, [part])) == len(jobs)


@pytest.mark.slow
@pytest.mark.extended
def test_a_trial_of_the_study(tmp_path):
  code, output, (row,) = call(tmp_path, 'study')
  assert code == 0, output
  assert trials.losses([row]).keys() == {trials.Trial('decoupled_muloco', 0)}
  assert 0 < row['bits_per_byte'] < 10


def test_the_study_brackets_each_rate_and_repeats_the_winners(monkeypatch):
  monkeypatch.setenv(trials.TRACE_VARIABLE, 'trace.csv')
  optimum = dict(zip(trials.METHODS, (0, -3, 1, 0), strict=True))
  found = []
  while pending := trials.pending(found):
    trial = pending[0]
    assert trials.Trial.parse(trial.words) == trial
    loss = (
      'nan' if trial.power > 1 else (trial.power - optimum[trial.method]) ** 2
    )
    found.append({'part': 'study', 'eval_loss': loss, **trial._asdict()})
  known = trials.losses(found)
  assert len(known) == len(found) == 16 + 6 + 4
  for method, power in optimum.items():
    winner = trials.Trial(method, power)
    assert trials.best(method, known) == winner
    assert {
      winner._replace(seed=1),
      winner._replace(pool='spot'),
    } <= known.keys()


@pytest.mark.integration
def test_a_job_that_overruns_keeps_its_log_and_fails(tmp_path):
  code, output, found = call(tmp_path, '--limit_s=0.2', 'step-1b-muon')
  assert (code, [x['status'] for x in found]) == (1, ['overran'])
  assert (log := tmp_path / 'step-toy-muon.log').exists() and str(log) in output


@pytest.mark.integration
def test_an_unknown_name_is_refused(tmp_path):
  code, output, _ = call(tmp_path, 'stepz')
  assert code == 2 and 'stepz is neither a part nor a job' in output


def test_the_newest_row_of_a_gpu_is_recorded(tmp_path, monkeypatch):
  monkeypatch.setattr(rows, 'RECORDED', tmp_path / 'results.jsonl')
  row = {'part': 'islands', 'job': 'island-1b', 'gpu': 'H', 'status': 'ok'}
  rows.RECORDED.write_text(json.dumps(row | {'status': 'failed'}) + '\n')
  rows.record([row, row | {'gpu': None}])
  assert rows.read(rows.RECORDED) == [row]


def names_of(lines):
  return [x.partition('#')[0].split()[1:] for x in lines if x[0] != '#']


@pytest.mark.parametrize('limit_s', [340, 540])
def test_the_next_calls_have_each_job_once_and_fit_the_limit(limit_s):
  found = names_of(calls.next_calls([], limit_s))
  assert found[0][0] == 'checks-quickstart'
  jobs = [parts.named(x) for x in found]
  assert sorted(itertools.chain(*jobs)) == sorted(
    parts.named(list(parts.PARTS))
  )
  assert all(calls.seconds(x) <= limit_s for x in jobs)
  order = [parts.part_of(x[-1]) if x else parts.STUDY for x in jobs]
  assert list(dict.fromkeys(order)) == [
    'recipe', 'steps', 'study', 'islands', 'virtual', 'checks',
  ]  # fmt: skip


def test_a_missing_result_goes_before_an_old_one(monkeypatch):
  monkeypatch.setattr(calls, '_is_current', lambda commit: commit == 'new')
  recorded = {
    x.name: {'part': '', 'job': x.name, 'status': 'ok', 'commit': 'new'}
    for x in parts.named(list(parts.PARTS))
  }
  recorded['checks-quickstart']['commit'] = 'old'
  recorded['island-1b']['status'] = 'failed'
  found = names_of(calls.next_calls(list(recorded.values()), 540))
  assert found == [['study'], ['island-1b'], ['checks-quickstart']]


def test_a_sweep_is_timed_while_all_its_runs_train():
  early = {0: 0.0, 10: 20.0, 20: 25.0, 30: 30.0, 40: 60.0}
  late = {0: 5.0, 10: 22.0, 20: 32.0, 30: 42.0, 40: 70.0}
  assert sweep.steps_per_s([early, late], range(10, 40)) == (3.0, 8.0)
