"""An island rule in separate processes: two hosts, crashes and training loops."""

from concurrent import futures
import json
import os
import pathlib
import subprocess
import sys
import time

import jax.numpy as jnp
import pytest

import diloco_jax
from diloco_jax.algorithm import island_rules
from diloco_jax.errors import UserError
from diloco_jax.telemetry.event_log import tape
from tests import companions
from tests.island.own_loop import conftest
from tests.own_methods import parts

pytestmark = pytest.mark.slow
start, syncer = conftest.start, conftest.syncer
METHOD = {
  'sync.island_rule': 'tests.own_methods.parts:stateful',
  'metrics.callback': 'tests.own_methods.parts:Vandal',
}
KILLS = """
from diloco_jax.chaos import plan, real

def get_plan(islands, seed):
  return real.RunPlan((
    plan.Fault(8.0, plan.CRASH_ISLAND, 1), plan.Fault(20.0, plan.CRASH_SYNCER, plan.SYNCER),
  ))
"""


def command(verb, folder, settings, *flags):
  file = folder / 'config.py'
  file.write_text(
    f'from tests.own_methods import parts\nget_config = lambda: parts.get_config({settings!r})'
  )
  root = pathlib.Path(__file__).parents[2]
  words = [sys.executable, '-m', 'diloco_jax', verb, f'--config={file}', *flags]
  done = subprocess.run(
    words,
    env=os.environ | {'PYTHONPATH': str(root)},
    capture_output=True,
    text=True,
    check=False,
  )
  assert done.returncode == 0, done.stdout + done.stderr
  return done.stdout


def train(folder, settings):
  command('train', folder, settings, f'--workdir={folder}/run')
  model = diloco_jax.load(folder / 'run', parts.Task(parts.get_config()))
  return model.params, json.loads((folder / 'run/summary.json').read_text())


@pytest.mark.parametrize(
  'is_resumed', [True, pytest.param(False, marks=pytest.mark.extended)]
)
def test_two_hosts_with_fsdp_agree_with_virtual_time(is_resumed, tmp_path):
  settings = METHOD | (
    {'sync.fragments': 1, 'sync.overlap': 0}
    if is_resumed
    else {'sync.fragments': 4}
  )
  sharded = settings | {'launch.unequal': '0.mesh.processes=2,0.mesh.fsdp=2'}
  if is_resumed:
    train(tmp_path, sharded | {'steps': 12})
  params, summary = train(tmp_path, sharded)
  parts.assert_close(params, parts.run('virtual', settings).params, 1e-5)
  assert (summary['merge_islands'], summary['eval_step']) == (2, 24)


@pytest.mark.extended
def test_an_island_and_the_syncer_are_killed(tmp_path):
  settings = METHOD | {
    'preset': 'decoupled_diloco',
    'steps': 400,
    'sync.overlap': None,
  }
  (tmp_path / 'kills.py').write_text(KILLS)
  faults = {
    'chaos': str(tmp_path / 'kills.py'),
    'launch.step_floor_ms': 100.0,
    'checkpoint.every_s': 2.0,
  }
  _, summary = train(tmp_path, settings | faults)
  lines = tape.read_tape(tmp_path / 'run/tape/syncer.jsonl', events=False)
  merged = [
    (x['fragment'], *y[:3])
    for x in lines
    if x['kind'] == 'merge'
    for y in x['inputs']
  ]
  assert len(set(merged)) == len(merged) and len(summary['faults']) >= 2
  calm = parts.run('virtual', settings).summary['eval_loss']
  print(f'held-out loss {summary["eval_loss"]}, undisturbed {calm}')
  assert summary['eval_loss'] == pytest.approx(calm, rel=0.02)


@pytest.mark.extended
@pytest.mark.parametrize('runtime', ['processes', 'one_program'])
def test_plan_and_sweep_know_the_method(runtime, tmp_path):
  settings = METHOD | {'launch.runtime': runtime}
  with_rule, without = (
    json.loads(command('plan', tmp_path, x, '--json'))
    for x in (settings, {'launch.runtime': runtime})
  )
  added = sum(with_rule['chip'].values()) - sum(without['chip'].values())
  assert added >= 4 * without['parameters']
  command(
    'sweep',
    tmp_path,
    settings,
    f'--workdir={tmp_path}/sweep',
    '--grid=outer.lr=0.5,1',
  )
  assert 'merge_islands' in (tmp_path / 'sweep/results.csv').read_text()


def test_loops_in_bfloat16_must_agree_on_their_rule(syncer, tmp_path):
  settings = {
    'preset': 'diloco',
    'islands': 2,
    'steps': 4,
    'sync.period': 2,
    'outer.lr': 1,
    'outer.momentum': 0,
  }
  process = syncer(settings)

  def wait_for(name):
    while not (tmp_path / name).exists():
      assert process.poll() is None
      time.sleep(0.1)
    return (tmp_path / name).read_text()

  def loop(rule, change=0):
    params = {'w': jnp.zeros(4, jnp.bfloat16)}
    island = diloco_jax.connect(
      wait_for('syncer.address'),
      params,
      token=wait_for('token'),
      island_rule=rule,
    )
    while not island.should_stop:
      island.step({'w': island.params['w'] + change}, tokens=1)
    island.close()
    return island.params['w']

  with futures.ThreadPoolExecutor() as pool:
    first = pool.submit(loop, island_rules.blend(0.5), 1)
    wait_for('island_rule.json')
    for other in (None, island_rules.blend(0.25)):
      with pytest.raises(UserError, match='same on every island'):
        loop(other)
    second = loop(island_rules.blend(0.5), 3)
  # They go to 2 and 6, blend to 3 and 5, and go on to 5 and 11.
  assert (first.result()[0], second[0], second.dtype) == (
    6.5,
    9.5,
    jnp.bfloat16,
  )
  assert process.wait() == 0


def test_on_several_devices():
  script = pathlib.Path(__file__).with_name('devices_companion.py')
  path = {'PYTHONPATH': str(script.parents[2])}
  assert not subprocess.call(companions.command(script), env=os.environ | path)
