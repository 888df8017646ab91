"""`plan` for a whole sweep, against arithmetic and against the sweep itself."""

import json
from unittest import mock

import pytest

import diloco_jax
from diloco_jax import main
from diloco_jax.config import serialization
from diloco_jax.planner import estimate
from diloco_jax.planner import gpu_compiler
from diloco_jax.planner import virtual_time
from diloco_jax.runs import assembly
from diloco_jax.telemetry.analysis import overview
from diloco_jax.training import tpu_compiler
from tests.sweeps import sweep_test
from tests.training import optimizer_state_test as line

pytestmark = pytest.mark.integration

CONFIG = """
import diloco_jax

def get_config():
  config = diloco_jax.config.default_config()
  config.islands, config.steps, config.data.batch = 4, 240, 4
  config.model.depth, config.model.width, config.data.sequence = 1, 16, 16
  config.mesh.data, config.mesh.topology = 1, 'a100:8'
  config.launch.runtime = 'virtual'
  return config

def get_arms():
  slow = {'launch.unequal': '0.launch.speed=0.2'}
  return {
    'shared': slow,
    'lock step': {**slow, 'preset': 'diloco'},
    'half': {**slow, 'sync.token_budget': 4 * 120 * 64},
  }
"""


@pytest.fixture
def plan(tmp_path, capsys, monkeypatch):
  (path := tmp_path / 'planned.py').write_text(CONFIG)
  for compiler in gpu_compiler, tpu_compiler:
    monkeypatch.setattr(compiler, 'is_installed', lambda: False)

  def run(*words):
    words = [x.replace('FILE', str(path)) for x in words]
    code = main.main(['', 'plan', f'--config={path}', *words])
    out, err = capsys.readouterr()
    return code, json.loads(out) if '--json' in words else out + err

  return run


def test_the_times_follow_speeds_budgets_and_chips(plan):
  one = plan('--json', '--topology=v5e-4')[1]
  with mock.patch.object(
    estimate, 'compiled_plan', wraps=estimate.compiled_plan
  ) as planned:
    code, found = plan(
      '--json', '--topology=v5e-4', '--arms=FILE', '--seeds=0:3'
    )
  steps = {x['arm']: x['seconds'] / one['step_s'] for x in found['arms']}
  baseline = 'data parallelism, launch.unequal=0.launch.speed=0.2'
  assert steps == pytest.approx(
    {
      'shared': 4 * 240 / 3.2,
      'lock step': 240,
      'half': 4 * 120 / 3.2,
      baseline: 240,
      f'{baseline}, steps=120': 120,
    },
    rel=0.01,
  )
  assert (code, planned.call_count) == (0, 5)
  total_s = 3 * sum(steps.values()) * one['step_s']
  assert found['seconds'] == pytest.approx(total_s)
  checkpoint = one['virtual']['checkpoint_bytes']
  assert found['arms'][0]['checkpoint_bytes'] == checkpoint
  assert found['disk_bytes'] > 3 * checkpoint + 15 * 8 * one['parameters']


def test_an_arm_that_does_not_fit_and_the_first_checkpoint(plan):
  every = '--config.checkpoint.wall_every_s=90'
  grid = '--grid=model.width=16,32768'
  code, text = plan(grid, every, '--nobaseline', '--topology=v6e-1')
  small, large = text.splitlines()[1:3]
  assert code == 1 and 'DOES NOT FIT' in large and 'parallelism' not in text
  assert 'may fit' in small and small.endswith('1m30s')
  assert 'the first one is due after 1m30s' in plan(every)[1]


@pytest.mark.parametrize(
  ('flag', 'cause'),
  [
    ('--config.seed=1', '--seeds'),
    ('--grid=stepz=1', 'did you mean'),
    ('--async_mode=false', '--async_mode'),
    ('--config.launch.runtime=threads', 'virtual'),
    ('--config.launch.runtime=one_program', 'one_program'),
    ('--config.mesh.fsdp=4 --topology=v5e-1', 'mesh in the arm'),
  ],
)
def test_bad_flags_are_named(plan, flag, cause):
  code, text = plan('--seeds=0:2', *flag.split())
  assert code == 2 and cause in text


@pytest.mark.extended
def test_a_real_sweep_takes_the_planned_steps(tmp_path):
  config = line.settings(96, **{'launch.unequal': '0.launch.speed=0.25'})
  link = {'launch.bandwidth_mbps': 4e-5}  # The model takes 4 s each way.
  arms = {
    'budget': {'sync.token_budget': 1200},
    'waiting': {'method': 'fedbuff', **link},
  }
  rows = diloco_jax.sweep(
    config, tmp_path, arms=arms, baseline=False, task=sweep_test.Line
  )
  for row in rows:
    folder = tmp_path / row['workdir']
    shapes = assembly.param_shapes(line.Line(), 0)
    planned = assembly.layout(serialization.load(folder), shapes)
    work = virtual_time.work(planned, groups=1, step_tokens=8, step_s=1.0)
    islands = overview.load(folder).history.islands
    taken = islands[0].steps, islands[1].steps
    # A run goes on for a few steps while its last tokens are being merged.
    assert work.island_steps == pytest.approx(taken, rel=0.1)
    assert work.seconds == pytest.approx(sum(taken), rel=0.1)
