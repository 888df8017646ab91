"""Links, faults and evaluations of runs with `launch.runtime=virtual`."""

import json
import weakref

import optax
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax import main
from diloco_jax.errors import UserError
from diloco_jax.runs.memory import device_memory
from diloco_jax.runtimes.virtual import exchange
from tests.training import optimizer_state_test as line

pytestmark = pytest.mark.integration

PARAMETERS = 5
PLAN = """
from diloco_jax.chaos import plan, real

def get_plan(islands, seed):
  return real.RunPlan((plan.Fault(10.0, {kind!r}, islands - 1, lasts=20.0),))
"""


def train(steps=48, **settings):
  config = line.settings(steps, **{'launch.runtime': 'virtual', **settings})
  return diloco_jax.run(line.Line(), config, inner_optimizer=optax.sgd(0.05))


def baseline(**settings):
  config = config_lib.default_config()
  config.preset, config.islands, config.steps = 'data_parallel', 4, 48
  config.data.batch, config.launch.runtime = 2, 'virtual'
  config.update_from_flattened_dict(settings)
  return diloco_jax.run(line.Line(), config).summary


def plan_of(tmp_path, kind):
  (tmp_path / 'plan.py').write_text(PLAN.format(kind=kind))
  return str(tmp_path / 'plan.py')


@pytest.mark.parametrize(('codec', 'size'), [('f32', 4), ('bf16', 2)])
def test_bytes_are_counted(codec, size):
  result = train(
    **{'sync.upload': codec, 'sync.download': codec, 'sync.fragments': 1}
  )
  sent = sum(len(x['inputs']) for x in result.tape if x['kind'] == 'merge')
  assert result.summary['bytes_up'] == sent * PARAMETERS * size
  start = 2 * PARAMETERS * 4  # Each island first receives float32.
  assert result.summary['bytes_down'] == pytest.approx(
    start + result.summary['merges'] * 2 * PARAMETERS * size, rel=0.15
  )


@pytest.mark.parametrize(
  'link', [{'launch.latency_ms': 1000.0}, {'launch.bandwidth_mbps': 1e-4}]
)
def test_a_slow_link_delays_lock_step(link):
  synchronous = {'preset': 'diloco', 'sync.overlap': 0}
  fast, slow = (train(**synchronous, **x).summary for x in ({}, link))
  assert slow['wall_s'] > fast['wall_s'] + 6 * 2  # Six rounds, there and back.
  assert slow['params_digest'] == fast['params_digest']


@pytest.mark.parametrize(
  'link',
  [
    {'launch.bandwidth_mbps': 1e-4},
    {'launch.syncer_mbps': 1e-4},
    {'launch.unequal': '1.launch.bandwidth_mbps=1e-4'},
  ],
)
def test_islands_on_a_limited_link_make_their_initial_parameters(link):
  synchronous = {'preset': 'diloco', 'sync.overlap': 0}
  fast, slow = (train(**synchronous, **x).summary for x in ({}, link))
  assert fast['bytes_down'] - slow['bytes_down'] == 2 * PARAMETERS * 4
  assert slow['params_digest'] == fast['params_digest']


def test_data_parallelism_waits_for_its_all_reduce():
  link = {'launch.latency_ms': 100.0, 'launch.bandwidth_mbps': 1e-3}
  ring_s = 2 * 3 * (0.1 + PARAMETERS * 32 / 4 / 1000)
  added = baseline(**link)['train_s'] - baseline()['train_s']
  assert added == pytest.approx(48 * ring_s, rel=0.05)


def test_an_overlapped_all_reduce_in_bfloat16():
  link = {'launch.latency_ms': 100.0, 'launch.bandwidth_mbps': 1e-4}
  overlapped = {'launch.all_reduce': 'overlapped_bf16'}
  ring_s = 2 * 3 * (0.1 + PARAMETERS * 16 / 4 / 100)
  slow = baseline(**link, **overlapped)['train_s']
  assert slow == pytest.approx(48 * ring_s, rel=0.05)
  hidden = baseline(**{'launch.latency_ms': 100.0}, **overlapped)['train_s']
  assert hidden == pytest.approx(48, rel=0.05)


def test_an_island_crashes_and_returns(tmp_path):
  result = train(chaos=plan_of(tmp_path, 'crash_island'))
  assert {x['incarnation'] for x in result.history['island_1']} == {1, 2}
  assert result.summary['eval_loss'] < 0.5


@pytest.mark.parametrize('kind', ['crash_island', 'partition'])
def test_a_fault_of_one_worker_stops_data_parallelism(tmp_path, kind):
  struck = baseline(chaos=plan_of(tmp_path, kind))
  assert struck['wall_s'] > baseline()['wall_s'] + 19


def test_a_fault_that_is_not_simulated_is_refused(tmp_path):
  with pytest.raises(UserError, match='disk_full in virtual time'):
    train(chaos=plan_of(tmp_path, 'disk_full'))


def test_the_runtime_argument_applies_faults_and_links(tmp_path):
  settings = {
    'chaos': plan_of(tmp_path, 'crash_island'),
    'launch.latency_ms': 500.0,
  }
  config = line.settings(48, **settings)
  summary = diloco_jax.run(
    line.Line(), config, 'virtual', inner_optimizer=optax.sgd(0.05)
  ).summary
  assert len(summary['faults']) == 1
  assert summary['params_digest'] == train(**settings).summary['params_digest']


@pytest.mark.parametrize(
  'link', ['latency_ms=1000.0', 'bandwidth_mbps=1e-4', 'uplink_mbps=5e-5']
)
def test_an_island_has_its_own_link(link):
  synchronous = {'preset': 'diloco', 'sync.overlap': 0}
  fast, slow = (
    train(**synchronous, **{'launch.unequal': x}).summary
    for x in ('', f'1.launch.{link}')
  )
  assert slow['wall_s'] > fast['wall_s'] + 6 * 2


def test_an_island_joins_late_and_leaves_for_good(tmp_path):
  (tmp_path / 'plan.py').write_text("""
from diloco_jax.chaos import plan, real

def get_plan(islands, seed):
  return real.RunPlan((
    plan.Fault(10.0, plan.JOIN_LATE, 2),
    plan.Fault(30.0, plan.LEAVE, 2, how='never'),
  ))
""")
  result = train(chaos=str(tmp_path / 'plan.py'), **{'sync.islands_max': 3})
  joined, left = (
    x['t_s']
    for x in result.tape
    if x['kind'] in ('joined', 'left') and x['island'] == 2
  )
  assert 10 < joined < 14 and 30 < left < 31 < result.summary['wall_s'] - 5


def test_the_memory_of_the_devices_is_checked(monkeypatch):
  monkeypatch.setattr(device_memory, 'limit', lambda trainer: 1)
  with pytest.raises(UserError, match='the memory of each'):
    train()


def test_contributions_are_not_kept(monkeypatch):
  buffers, alive, encode = [], [], exchange.Resident.delta

  def delta(self, capture):
    payload, healthy = encode(self, capture)
    buffers.append(weakref.ref(payload.encoded.arrays[0]))
    alive.append(sum(x() is not None for x in buffers))
    return payload, healthy

  monkeypatch.setattr(exchange.Resident, 'delta', delta)
  train(steps=480)
  assert len(alive) > 100 and max(alive) <= 4


def test_evaluations_follow_the_steps():
  rows = train(**{'metrics.eval_every_steps': 16}).history['evaluator']
  steps = [x['global_step'] for x in rows if not x['final']]
  assert [x // 16 for x in steps[:2]] == [1, 2]


def test_evaluations_follow_the_steps_in_real_time():
  settings = {'metrics.eval_every_s': 0.0, 'metrics.eval_every_steps': 16}
  rows = train(
    **settings, **{'launch.runtime': 'threads', 'launch.step_floor_ms': 50}
  ).history['evaluator']
  periods = [x['global_step'] // 16 for x in rows if not x['final']]
  assert periods and min(periods) >= 1 and len(periods) <= 3


def test_the_command_line(tmp_path, capsys):
  words = [
    '', 'train', '--config=tiny', f'--workdir={tmp_path}',
    '--config.launch.runtime=virtual', '--config.launch.bandwidth_mbps=100',
    '--config.metrics.final_eval_tokens=64',
  ]  # fmt: skip
  assert main.main(words) == 0
  summary = json.loads((tmp_path / 'summary.json').read_text())
  assert summary['status'] == 'ok' and summary['bytes_up'] > 0
  assert (tmp_path / 'report.html').exists()
  assert main.main(words) == 2
  assert 'cannot be resumed in virtual time' in capsys.readouterr().err
