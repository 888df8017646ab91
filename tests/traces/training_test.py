"""A trace decides who trains, and `islands` × `steps` is the budget."""

import dataclasses
import itertools

import numpy as np
import optax
import pytest

import diloco_jax
from diloco_jax import main
from diloco_jax import methods
from diloco_jax.chaos import trace
from diloco_jax.data import samples
from diloco_jax.data import sources
from diloco_jax.errors import UserError
from diloco_jax.runtimes.virtual.engine import scenario as scenario_lib
from diloco_jax.simulation import swarm
from tests import releases
from tests.comparisons import regression
from tests.traces import generated

pytestmark = pytest.mark.integration
SETTINGS = {
  'islands': 2,
  'steps': 150,
  'sync.period': 4,
  'sync.reconnect_s': 0.5,
}
PRESETS = ('decoupled_diloco', 'async_diloco', 'diloco', 'streaming_diloco')
ARMS = [*({'preset': x} for x in PRESETS), {'method': 'parallel_elastic'}]
START_S = 4  # A machine starts, or is missed, within this time.


def train(folder, counts, settings=(), **objects):
  path = generated.write(folder, counts, 'seconds,count')
  return regression.train(
    SETTINGS | {'chaos': path} | dict(settings), **objects
  )


@pytest.mark.parametrize('arm', ARMS, ids=str)
def test_the_islands_follow_the_trace_and_share_the_budget(tmp_path, arm):
  events = generated.events(1)
  slower = [(60 * at, *rest) for at, *rest in events]
  chaos = {'chaos': generated.write(tmp_path, slower), 'chaos_speedup': 60.0}
  result = regression.train(
    SETTINGS | chaos | arm | {'outer.momentum': 0.5, 'outer.lr': 1.0}
  )
  checked = set()
  for x in (x for x in result.tape if x['kind'] == 'round_closed'):
    sizes = {generated.size(events, x['t_s'] - k) for k in range(START_S + 1)}
    if not any(0 <= x['t_s'] - at < START_S for at, *_ in events):
      assert x['live'] in sizes
      checked.add(x['live'])
  assert len(checked) >= 3
  assert result.summary['tokens_merged'] == pytest.approx(
    300 * regression.ROWS, rel=0.05
  )
  entries = {x['entry'] for x in result.tape if x['kind'] == 'joined'}
  assert 'own_checkpoint' not in entries
  assert result.summary['eval_loss'] < 0.05  # It begins at about 0.4.


@pytest.mark.parametrize('arm', ARMS, ids=str)
def test_an_empty_pool_is_waited_out(tmp_path, arm):
  summary = train(tmp_path, [(0, 1), (50, 0), (500, 5)], arm).summary
  assert summary['train_s'] == pytest.approx(500 + 250 / 5, abs=10)
  assert summary['global_step'] == 150


@pytest.mark.parametrize('preset', ['diloco', 'streaming_diloco'])
def test_newcomers_do_not_hold_up_lock_step(tmp_path, preset):
  counts = [(15 * k, 1 + k) for k in range(6)]  # 225 steps fit into 75 seconds.
  settings = {'preset': preset, 'sync.period': 24}
  summary = train(tmp_path, counts, settings).summary
  assert summary['train_s'] == pytest.approx(75 + 75 / 6, abs=6)


def test_the_islands_can_be_limited_and_unequal(tmp_path):
  settings = {'sync.islands_max': 3, 'launch.unequal': '2.launch.speed=0.5'}
  summary = train(tmp_path, [(0, 2000)], settings).summary
  assert summary['train_s'] == pytest.approx(300 / 2.5, abs=4)


@pytest.mark.parametrize('end', [0.001, 60])
def test_a_run_ends_with_its_last_machine(tmp_path, end):
  counts, workdir = [(0, 3), (end, 0)], tmp_path / 'run'
  result = train(tmp_path, counts, workdir=workdir)
  assert result.summary['status'] == 'ok'
  assert 'lower steps or chaos_speedup' in result.summary['token_warning']
  assert 'None' not in result.summary['token_warning']
  advised = train(tmp_path, counts, {'chaos_speedup': end / 120}).summary
  assert 'token_warning' not in advised
  (tmp_path / 'trace.csv').unlink()
  model = diloco_jax.load(workdir, regression.Task())
  regression.assert_same(model.params, result.params)
  for command in 'report', 'replay':
    assert main.main(['', command, f'--workdir={workdir}']) == 0
  assert 'Live islands' in (workdir / 'report.html').read_text()


class Declared(regression.Task):
  source = sources.Arrays(**regression.batch_of(1, rows=960))

  def batches(self, split, lease):
    if split != 'train':
      return super().batches(split, lease)
    return samples.Batches(self.source, regression.ROWS, lease, 0)

  def describe_data(self):
    return samples.describe(self.source)


@pytest.mark.parametrize('preset', PRESETS[:3])
def test_epochs_are_a_budget_too(tmp_path, preset):
  path = generated.write(tmp_path, [(0, 1), (20, 4), (40, 2)], 'seconds,count')
  settings = {'chaos': path, 'data.epochs': 1.0, 'preset': preset}
  config = regression.config_of(settings | {'islands': 2, 'sync.period': 4})
  summary = diloco_jax.run(Declared(), config, 'virtual').summary
  assert summary['tokens_merged'] == pytest.approx(960, rel=0.05)
  assert summary['train_s'] < 80


class Slope(regression.Task):
  """Each step of SGD lowers `v` by its learning rate."""

  def loss(self, params, state, batch, key, train):
    return params['v'].sum(), (state, {})


@pytest.mark.parametrize(
  'budget', [{}, {'steps': 600, 'sync.token_budget': 300 * regression.ROWS}]
)
@pytest.mark.parametrize('preset', ['decoupled_diloco', 'diloco', ''])
def test_a_methods_schedule_ends_with_the_budget(tmp_path, preset, budget):
  def make(setup):
    tx = optax.sgd(optax.linear_schedule(1.0, 0.0, setup.steps))
    if not preset:
      return methods.parallel_elastic.with_optimizer(setup, tx)
    return methods.Method(tx, optax.sgd(1.0), setup.period, preset=preset)

  path = generated.write(tmp_path, [(0, 5)], 'seconds,count')
  config = regression.config_of(SETTINGS | {'chaos': path} | budget)
  result = diloco_jax.run(Slope(), config, 'virtual', method=make)
  # Five islands take 60 steps, at a mean learning rate of one half.
  np.testing.assert_allclose(result.params['v'], -30, rtol=0.15)


def test_a_sweep_has_no_rigid_baseline_and_notices_another_trace(
  tmp_path, capfd
):
  def durations(machines):
    path = generated.write(tmp_path, [(0, machines)], 'seconds,count')
    settings = {'chaos': path, 'steps': 20, 'sync.islands_max': 4}
    config = regression.config_of(SETTINGS | settings)
    rows = diloco_jax.sweep(config, tmp_path / 'sweep', task=regression.Task)
    return [x['wall_s'] for x in rows]

  assert durations(1) == [pytest.approx(40 + START_S, abs=3)]
  assert 'method=parallel_elastic' in ''.join(capfd.readouterr())
  assert durations(4) == [pytest.approx(10 + START_S, abs=3)]


@pytest.mark.parametrize(
  ('count', 'settings', 'advice'),
  [
    (2, {'preset': 'data_parallel'}, 'method=parallel_elastic'),
    (2, {'method': 'parallel_adamw'}, 'method=parallel_elastic'),
    (2, {'chaos_speedup': -1.0}, 'chaos_speedup'),
    (2000, {}, 'sync.islands_max'),
  ],
)
def test_what_cannot_follow_a_trace_is_refused(
  tmp_path, count, settings, advice
):
  with pytest.raises(UserError, match=advice):
    train(tmp_path, [(0, count)], settings)


@pytest.mark.parametrize('runtime', ['processes', 'threads', 'one_program'])
def test_other_runtimes_point_to_virtual_time(tmp_path, capfd, runtime):
  words = [
    '', 'train', '--config=tiny', f'--workdir={tmp_path}/run',
    f'--config.chaos={generated.write(tmp_path, generated.events(0))}',
    f'--config.launch.runtime={runtime}',
  ]  # fmt: skip
  assert main.main(words) == 2
  assert 'launch.runtime=virtual' in capfd.readouterr().err


def test_a_speedup_without_a_trace_is_reported(capfd):
  diloco_jax.config.resolve(regression.config_of({'chaos_speedup': 2.0}))
  assert 'chaos_speedup has no effect' in ''.join(capfd.readouterr())


def _scenario(seed, mode, folder):
  for x in map(swarm.draw, itertools.count(1000 * seed)):
    own = x.settings
    is_plain = not (own.data_parallel or own.epochs or x.loop_steps)
    if own.mode == mode and is_plain:
      break
  if mode != 'free':
    x = swarm.resized(x, stop='steps', shares_budget=True)
  path = generated.write(folder, generated.events(seed))
  pool = trace.load(path, 120 / (own.steps * x.compute.step_s), own.lanes)
  if (
    x.compute.norm_jump_at
  ):  # An island without losses cannot confirm the jump.
    places = 1 + max(stay.island for stay in pool)
    x = swarm.with_compute(x, loss_slopes=x.compute.loss_slopes[:1] * places)
  limits = dataclasses.replace(own.limits, start_timeout_s=0.001)
  return dataclasses.replace(
    swarm.resized(x, limits=limits), faults=(), pool=pool
  )


@pytest.mark.parametrize('mode', ['free', 'each', 'lock_step'])
@pytest.mark.parametrize(
  'seed',
  [
    0,
    1,
    *(
      pytest.param(x, marks=pytest.mark.extended)
      for x in releases.seeds('traces', 20)
    ),
  ],
)
def test_the_simulators_invariants_hold(tmp_path, seed, mode):
  scenario = _scenario(seed, mode, tmp_path)
  assert scenario_lib.from_json(scenario_lib.to_json(scenario)) == scenario
  assert swarm.run(scenario).failure is None
