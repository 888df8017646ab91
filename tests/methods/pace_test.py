"""`sync.pace=quorum`, which the published method sets, and runs from before it."""

import dataclasses
import itertools
import json
import pathlib

import optax
import pytest

import diloco_jax
from diloco_jax.chaos import plan
from diloco_jax.chaos.plan import Fault
from diloco_jax.config import builtin
from diloco_jax.config import serialization
from diloco_jax.protocol import settings as settings_lib
from diloco_jax.simulation import swarm
from tests import releases
from tests.comparisons import regression

H = 24
PUBLISHED = {'method': 'decoupled_diloco', 'islands': 2, 'steps': 6 * H}
PUBLISHED |= {'inner.lr': 6e-3, 'inner.warmup_steps': 50}  # The defaults.
MAJORITY = {'sync.pace': 'majority', 'method_overrides': 'sync.pace'}
LAST_WITHOUT = '3482ee0d'


class ManyTensors(regression.Task):
  """It has a tensor for each of H fragments, and so a round at every step."""

  def init(self, key):
    params, state = super().init(key)
    return params | {f'b{k}': params['v'] + k for k in range(H - 2)}, state


def train(settings, faults=(), folder=None, **objects):
  config = regression.config_of(PUBLISHED | settings, faults, folder)
  return diloco_jax.run(ManyTensors(), config, 'virtual', **objects)


def period(result, island=0):
  return result.summary['contributions'][island]['effective_h']


@pytest.mark.integration
@pytest.mark.parametrize('speed', [0.25, 0.05])
def test_a_straggler_does_not_stretch_the_period(speed):
  unequal = {'launch.unequal': f'1.launch.speed={speed}'}
  assert period(train(unequal)) <= 28
  if speed == 0.25:
    assert period(train(unequal | MAJORITY)) > 60


@pytest.mark.integration
def test_equal_islands_miss_no_round():
  rows = train({'islands': 3}).summary['contributions']
  assert [x['merge_share'] for x in rows] == [1.0] * 3
  assert all(abs(x['effective_h'] - H) < 3 for x in rows)


@pytest.mark.integration
def test_the_slow_island_sets_the_pace_once_the_fast_one_is_gone(tmp_path):
  faults = [Fault(10.0, plan.CRASH_ISLAND, 0, how='never')]
  result = train({'launch.unequal': '1.launch.speed=0.25'}, faults, tmp_path)
  assert result.summary['status'] == 'ok'
  assert abs(period(result, 1) - H) < 4


@pytest.mark.integration
@pytest.mark.parametrize('budget', [-1, 4 * H * regression.ROWS])
def test_each_learning_rate_decays_with_the_run(budget):
  """The fast island takes 1.6 times `steps`, and the slow one 0.4 times."""
  schedule = optax.linear_schedule(0.01, 0.0, PUBLISHED['steps'])
  result = train(
    {'launch.unequal': '1.launch.speed=0.25', 'sync.token_budget': budget},
    inner_optimizer=optax.inject_hyperparams(optax.sgd)(schedule),
  )
  for island in 0, 1:
    rates = [x['learning_rate'] for x in result.history[f'island_{island}']]
    assert rates[3 * len(rates) // 4] > 0.001 > rates[-1]


def test_only_the_published_method_has_this_pace():
  def pace(config):
    return diloco_jax.config.resolve(config).sync.pace

  assert pace(regression.config_of(PUBLISHED)) == 'quorum'
  assert pace(regression.config_of({})) == 'majority'
  assert not [
    x for x in builtin.FILES.values() if 'sync.pace =' in x.read_text()
  ]


@pytest.mark.integration
def test_a_pace_without_effect_is_reported(capfd):
  settings = {'preset': 'diloco', 'sync.pace': 'quorum'}
  regression.train({'steps': 2, 'islands': 1} | settings)
  assert 'sync.pace has no effect without' in capfd.readouterr().err


@pytest.mark.parametrize(
  ('changes', 'ahead'),
  [
    ({'overlap': 0}, 0),
    ({'overlap': 2}, 1),
    ({'overlap': 3}, 2),
    ({'period': 8}, 2),
    ({'adaptive_overlap': True}, 2),
    ({'mode': settings_lib.LOCK_STEP}, 2),
  ],
)
def test_how_far_a_host_runs_ahead(changes, ahead):
  settings = settings_lib.Settings(
    2, (1,) * 4, '', '', period=4, overlap=2, steps=8
  )
  assert dataclasses.replace(settings, **changes).steps_ahead(2) == ahead


def check_seeds(first, count):
  scenarios = map(swarm.draw, itertools.count(first))
  free = (x for x in scenarios if x.settings.mode == settings_lib.FREE)
  for drawn in itertools.islice(free, count):
    failure = swarm.run(swarm.resized(drawn, pace=settings_lib.QUORUM)).failure
    assert failure is None, failure


@pytest.mark.integration
def test_the_simulator_finds_no_fault():
  check_seeds(0, 10)


@pytest.mark.extended
def test_the_simulator_finds_no_fault_in_500_seeds():
  check_seeds(*releases.seeds('pace', 1), 500)


def stored(folder, steps, keeps=False):
  """Trains a run and a sweep beside a straggler, and returns the sweep's rows."""
  settings = {'launch.unequal': '1.launch.speed=0.25', 'sync.period': 4}
  config = regression.config_of(PUBLISHED | settings | {'steps': 16})
  config.task = 'tests.comparisons.regression:Task'
  if keeps:
    config.checkpoint.keep_unverified = True
  grid = {'method': ['decoupled_diloco', 'fedbuff']}
  rows = diloco_jax.sweep(config, f'{folder}/sweep', grid=grid, baseline=False)
  config.steps, config.inner.total_steps = steps, 32
  config.launch.step_floor_ms = 10.0
  config.task = diloco_jax.config.default_config().task
  diloco_jax.run(regression.Task(), config, 'threads', f'{folder}/run')
  return [(x['workdir'], x['eval_loss']) for x in rows]


@pytest.mark.slow
def test_stored_runs_and_sweeps_keep_their_results_and_resume_at_todays_pace(
  tmp_path, capfd
):
  before = releases.call(LAST_WITHOUT, stored, str(tmp_path), 16)
  capfd.readouterr()
  for steps in 16, 32:
    assert [list(x) for x in stored(tmp_path, steps, True)] == before
  assert '2 of 2 runs are finished' in ''.join(capfd.readouterr())
  assert serialization.load(tmp_path / 'run').sync.pace == 'quorum'
  changes = json.loads(pathlib.Path(tmp_path, 'run/config.json').read_text())
  assert [x['setting'] for x in changes['changes']] == ['steps', 'sync.pace']


@pytest.mark.integration
def test_a_quorum_leaves_out_a_slow_island_without_a_warning(capfd):
  """In rounds of two steps, its own steps always end just too late."""
  settings = {'launch.unequal': '1.launch.speed=0.25', 'sync.period': 4}
  settings |= {'method_overrides': 'sync.adopt', 'steps': 120}
  shares = []
  for adopt in 'overwrite', 'rebase':
    result = regression.train(PUBLISHED | settings | {'sync.adopt': adopt})
    shares.append(result.summary['contributions'][1]['token_share'])
    assert 'left out' not in ''.join(capfd.readouterr())
  assert shares[0] < 0.05 and shares[1] > 0.18
