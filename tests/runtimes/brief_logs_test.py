"""`metrics.brief` makes a run's logs smaller, and changes none of its results."""

import signal

import pytest

import diloco_jax
from diloco_jax import main
from diloco_jax.chaos import plan
from diloco_jax.config import schema
from diloco_jax.telemetry.analysis import comparison
from diloco_jax.telemetry.analysis import overview
from tests.runtimes.virtual import resume_test
from tests.runtimes.virtual import trial

pytestmark = pytest.mark.integration

BRIEF = {'metrics.brief': True, 'metrics.tensorboard': True}
FAULTS = (
  *trial.CRASHES,
  plan.Fault(6.0, plan.PAUSE, 0, 3.0),
  plan.Fault(45.0, plan.STRAGGLER, 0, 12.0, 2),
  plan.Fault(48.0, plan.PARTITION, 2, 9.0),
)
CASES = {
  'faults': {'faults': FAULTS, 'sync.limits.lease_s': 5.0},
  'lock step': {
    'preset': 'diloco',
    'sync.fragments': 1,
    'sync.period': 16,
    'launch.unequal': '1.launch.speed=0.6',
  },
}


def approximately(value):
  if isinstance(value, dict):
    return {k: approximately(x) for k, x in value.items()}
  if isinstance(value, list):
    return [approximately(x) for x in value]
  return pytest.approx(value, rel=1e-3) if isinstance(value, float) else value


def check_files(workdir):
  assert not (workdir / 'metrics/tensorboard').exists()
  logs = trial.files(workdir, 'tape/*.jsonl').values()
  assert logs and not any(b'"kind":"event"' in x for x in logs)


def check_replay_says_why(workdir, capsys):
  assert main.main(['', 'replay', f'--workdir={workdir}']) == 2
  assert 'metrics.brief left out its events' in capsys.readouterr().err


@pytest.mark.parametrize('case', CASES)
def test_the_results_are_those_of_full_logs(case, tmp_path, capsys):
  settings = CASES[case] | {'metrics.eval_every_steps': 14}
  folders = tmp_path / 'full', tmp_path / 'brief'
  full = trial.run(trial.config(tmp_path, **settings), folders[0])
  brief = trial.run(trial.config(tmp_path, **settings, **BRIEF), folders[1])

  assert trial.distance(brief.params, full.params) == 0
  assert trial.decisions(brief) == trial.decisions(full)
  assert brief.summary == approximately(full.summary)
  curves = [comparison.evaluations(overview.load(x)) for x in folders]
  # The tokens are interpolated between rows, to within one step of 16 tokens.
  tokens = [[x.pop('tokens_trained') for x in curve] for curve in curves]
  assert tokens[1] == pytest.approx(tokens[0], abs=16)
  assert curves[1] == approximately(curves[0]) and len(curves[0]) > 3
  assert len(brief.history['island_0']) < len(full.history['island_0']) / 2
  assert (folders[1] / 'report.html').exists()
  check_files(folders[1])
  check_replay_says_why(folders[1], capsys)
  assert main.main(['', 'replay', f'--workdir={folders[0]}']) == 0


def test_an_interrupted_run_resumes_as_with_full_logs(tmp_path):
  found = []
  for name, settings in ('full', {}), ('brief', BRIEF):
    config = trial.config(**settings)
    resume_test.interrupt(config, tmp_path / name, 77, signal.SIGTERM)
    found.append(trial.run(config, tmp_path / name))
  full, brief = found
  assert trial.distance(brief.params, full.params) == 0
  assert brief.summary == approximately(full.summary)
  assert brief.summary['resumes'] == 1


@pytest.mark.parametrize('runtime', ['one_program', 'threads'])
def test_a_run_in_real_time_continues_with_full_logs(runtime, tmp_path, capsys):
  def train(steps, **settings):
    config = trial.config(
      steps=steps,
      islands=2,
      preset='diloco',
      **{'launch.runtime': runtime, 'inner.total_steps': 32, **settings},
    )
    config.metrics.status_port = -1
    return diloco_jax.run(trial.Task(config), config, runtime, tmp_path).summary

  assert train(16, **BRIEF)['inner_steps_total'] == 32
  check_files(tmp_path)
  summary = train(32)
  assert (summary['status'], summary['inner_steps_total']) == ('ok', 64)
  if runtime == 'threads':
    check_replay_says_why(tmp_path, capsys)


def test_it_is_no_part_of_the_hash():
  runs = (diloco_jax.config.resolve(trial.config(**x)) for x in ({}, BRIEF))
  assert len({schema.config_hash(x) for x in runs}) == 1
