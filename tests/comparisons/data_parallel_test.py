"""Data parallelism restarts from its checkpoint, and waits for every worker."""

import functools
import random
import shutil
import subprocess
import sys

import pytest

import diloco_jax
from diloco_jax.chaos import plan
from diloco_jax.chaos.plan import Fault
from diloco_jax.run_dir import RunDir
from diloco_jax.simulation import replay
from diloco_jax.telemetry.event_log.tape import read_tape
from tests import releases
from tests.comparisons import regression

pytestmark = pytest.mark.integration
STEPS = 230
JOB = {'preset': 'data_parallel', 'steps': STEPS}


@functools.cache
def undisturbed():
  return regression.train(JOB).params


def expected_seconds(faults, interval):
  """Follows a job in ticks of 0.01 s. It saves after step 1, and then at intervals."""
  tick = done = saved = 0
  while done < 100 * STEPS:
    tick += 1
    is_down = any(x.at <= tick / 100 < x.at + x.lasts for x in faults)
    done = saved if is_down else done + 1
    if done % (100 * interval) == 100:
      saved = done
  return tick / 100


TWO_CRASHES_IN_A_ROW = 130012  # The second comes before the first step.


@pytest.mark.parametrize(
  'seed',
  [
    TWO_CRASHES_IN_A_ROW,
    0,
    1,
    2,
    *(
      pytest.param(k, marks=pytest.mark.extended)
      for k in releases.seeds('crashes', 10)
      if k != TWO_CRASHES_IN_A_ROW
    ),
  ],
)
def test_crashes_cost_only_time(tmp_path, seed):
  dice = random.Random(seed)
  interval = (10, 170, 30)[seed % 3]
  faults = [
    Fault(
      dice.uniform(0, 300), plan.CRASH_ISLAND, dice.randrange(4), dice.uniform(1, 40),
      how=dice.choice(['empty', 'checkpoint']),
    )
    for _ in range(4)
  ]  # fmt: skip
  settings = JOB | {'checkpoint.every_s': interval - 0.5}
  result = regression.train(
    settings, faults, tmp_path, workdir=tmp_path / 'run'
  )
  regression.assert_same(result.params, undisturbed())
  summary = result.summary
  assert summary['tokens_merged'] == STEPS * 4 * regression.ROWS
  assert (
    summary['tokens_trained']
    == summary['inner_steps_total'] * 4 * regression.ROWS
  )
  # Each start takes up to 2.5 s, which can also move a crash before a checkpoint.
  later = [x._replace(lasts=x.lasts + 2.5) for x in (*faults, Fault(0, '', 0))]
  finished = next(x['t_s'] for x in result.tape if x['kind'] == 'exported')
  assert (
    expected_seconds(faults, interval)
    <= finished
    <= expected_seconds(later, interval)
  )
  replay.replay(tmp_path / 'run', {'island_0'})


@pytest.mark.parametrize('kind', [plan.CRASH_ISLAND, plan.PAUSE])
def test_a_fault_during_a_merge(tmp_path, kind):
  tape = regression.train(JOB).tape
  opened = [x['t_s'] for x in tape if x['kind'] == 'round_opened']
  for at in (opened[0] + 0.005, opened[0] + 0.025, opened[-1] + 0.005):
    result = regression.train(JOB, [Fault(at, kind, 2, 40.0)], tmp_path)
    regression.assert_same(result.params, undisturbed())


def test_it_has_the_pace_of_the_slowest_worker_and_link(tmp_path):
  unequal = '1.launch.speed=0.5,2.launch.latency_ms=100'
  settings = JOB | {
    'steps': 50,
    'launch.unequal': unequal,
    'sync.islands_max': 6,
  }
  faults = [
    Fault(0.0, plan.STRAGGLER, 3, 56.0, 5),
    Fault(10.0, plan.STRAGGLER, 0, 80.0, 2),  # Worker 1 is as slow anyway.
    Fault(5.0, plan.JOIN_LATE, 5),
    Fault(9.0, plan.CRASH_ISLAND, 5, how='never'),
  ]
  tape = regression.train(settings, faults, tmp_path).tape
  times = {x['kind']: x['t_s'] for x in tape}
  delay = times['merge'] - times['joined'] - (10 * 5.6 + 40 * 2.6)
  assert 0 < delay < 2.7  # The first step begins at a random phase.


@pytest.mark.parametrize('at', [0.0, 120.0])
def test_it_cannot_finish_without_a_worker(tmp_path, at):
  fault = Fault(at, plan.CRASH_ISLAND, 3, how='never')
  summary = regression.train(JOB, [fault], tmp_path).summary
  assert (summary['status'], summary['global_step'] or 0) == (
    'unfinished',
    at // 50 * 50,
  )


@pytest.mark.parametrize('loss', ['nothing', 'the newest', 'all'])
def test_a_resume(tmp_path, capfd, loss):
  def train(steps):
    config = regression.config_of(
      JOB | {'steps': steps, 'inner.total_steps': STEPS}
    )
    return diloco_jax.run(regression.Task(), config, 'threads', tmp_path)

  train(70)
  saved = sorted(
    x
    for x in (RunDir(tmp_path).checkpoints / 'island_0').iterdir()
    if x.name.isdigit()
  )
  for folder in {'nothing': [], 'the newest': saved[-1:], 'all': saved}[loss]:
    shutil.rmtree(folder)
  result = train(STEPS)
  assert result.summary['tokens_merged'] == STEPS * 4 * regression.ROWS
  said = ''.join(capfd.readouterr())
  assert ('its checkpoint is older' in said) == (loss == 'the newest')
  assert ('no usable checkpoint' in said) == (loss == 'all')
  if loss == 'nothing':
    assert result.params['w'] == pytest.approx(undisturbed()['w'], abs=1e-6)


@pytest.mark.slow
def test_killed_processes_end_with_the_same_parameters(tmp_path):
  faults = [
    Fault(2.5, plan.CRASH_ISLAND, 0),
    Fault(13.0, plan.CRASH_SYNCER, plan.SYNCER),
    Fault(13.0, plan.CRASH_ISLAND, 0),
  ]
  settings = JOB | {
    'steps': 600,
    'islands': 1,
    'task': 'tests.comparisons.regression:Task',
    'launch.step_floor_ms': 20.0,
    'checkpoint.every_s': 3.0,
  }
  chaos = {'chaos': regression.config_of({}, faults, tmp_path).chaos}
  (tmp_path / 'config.py').write_text(
    'from tests.comparisons import regression\n'
    f'get_config = lambda: regression.config_of({settings | chaos})\n'
  )
  flags = f'--config={tmp_path}/config.py', f'--workdir={tmp_path}/run'
  subprocess.run(
    [sys.executable, '-m', 'diloco_jax', 'train', *flags],
    check=True,
    timeout=300,
  )
  tape = read_tape(RunDir(tmp_path / 'run').syncer_tape, events=False)
  assert any(x.get('repeats') for x in tape)
  assert any(x['kind'] == 'recovered' for x in tape)
  regression.assert_same(
    diloco_jax.load(tmp_path / 'run').params, regression.train(settings).params
  )
