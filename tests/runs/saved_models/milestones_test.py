"""`checkpoint.keep_every`, and the selection of a milestone by its step."""

import dataclasses
import os
import shutil
import signal

from absl.testing import absltest
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax.chaos import plan
from diloco_jax.errors import UserError
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.saved_models import milestones
from experiments import in_process
from tests.cli import train_test

pytestmark = pytest.mark.integration


class Clock:
  """Every inner step adds 1 to every parameter."""

  def init(self, key):
    return {'a': jnp.zeros(3), 'b': {'c': jnp.zeros(2)}}, {}

  def loss(self, params, state, batch, key, train):
    return -params['a'].sum() - params['b']['c'].sum(), (state, {})

  def batches(self, split, lease):
    for _ in range(1 if split == 'test' else 10**9):
      yield {'x': np.zeros((8, 1), np.float32)}

  def inner_optimizer(self, options):
    return optax.sgd(1.0)


def make_config(**changes):
  config = config_lib.default_config()
  config.preset, config.islands, config.steps = 'diloco', 1, 12
  config.sync.period = 4
  config.outer.lr, config.outer.momentum = 1.0, 0.0
  config.checkpoint.keep_every = 4
  config.metrics.eval_every_s, config.metrics.tensorboard = 0.0, False
  config.update_from_flattened_dict(
    {path.replace('__', '.'): x for path, x in changes.items()}
  )
  return config


def values(params):
  return [*params['a'].tolist(), *params['b']['c'].tolist()]


def at(folder, step):
  return values(diloco_jax.load(folder, Clock(), step=step).params)


@pytest.fixture(scope='module')
def folder(tmp_path_factory):
  workdir = tmp_path_factory.mktemp('kept') / 'run'
  diloco_jax.run(Clock(), make_config(), 'virtual', workdir)
  return workdir


def test_a_milestone_is_the_global_model_at_its_step(folder):
  assert milestones.kept(folder) == [4, 8, 12]
  for step in (4, 8, 12):
    assert at(folder, step) == [step] * 5


def test_a_missing_step_lists_those_that_are_kept(folder):
  with pytest.raises(UserError, match=r'step 5.*kept steps: 4, 8, 12'):
    at(folder, 5)
  with pytest.raises(UserError, match='kept steps: 4, 8, 12'):
    diloco_jax.run(Clock(), make_config(init_from=f'{folder}@5'), 'virtual')


def test_init_from_selects_a_step(folder):
  config = make_config(init_from=f'{folder}@8', steps=4)
  assert values(diloco_jax.run(Clock(), config, 'virtual').params) == [12] * 5


def test_steps_without_a_global_model_are_refused():
  with pytest.raises(UserError, match=r'a multiple of sync\.period = 4'):
    config_lib.resolve(make_config(checkpoint__keep_every=6))


def test_every_shard_keeps_its_part(tmp_path):
  config = make_config(
    preset='decoupled_diloco', steps=60, sync__shards=2, sync__fragments=2,
    checkpoint__keep_every=20, launch__step_floor_ms=10.0,
  )  # fmt: skip
  result = diloco_jax.run(Clock(), config, 'threads', tmp_path)
  steps = milestones.kept(tmp_path)
  assert steps == [20, 40, 60]
  assert at(tmp_path, 60) == values(result.params)
  assert 0 < min(at(tmp_path, 40)) < min(at(tmp_path, 60))
  shutil.rmtree(RunDir(tmp_path).milestone(40, 1))
  assert milestones.kept(tmp_path) == [20, 60]


def test_a_resume_adds_milestones_and_rewrites_none(tmp_path):
  diloco_jax.run(Clock(), make_config(steps=8), 'threads', tmp_path)
  files = RunDir(tmp_path).milestones.rglob('*')
  before = {x: x.stat().st_mtime_ns for x in files}
  diloco_jax.run(Clock(), make_config(steps=16), 'threads', tmp_path)
  assert {x: x.stat().st_mtime_ns for x in before} == before
  assert milestones.kept(tmp_path) == [4, 8, 12, 16]
  for step in (4, 8, 12, 16):
    assert at(tmp_path, step) == [step] * 5


@pytest.mark.parametrize('steps', [8, 10])
def test_a_new_syncer_keeps_no_model_under_another_step(steps, tmp_path):
  """The last syncer died before it had written its milestones."""
  diloco_jax.run(Clock(), make_config(steps=steps), 'threads', tmp_path)
  shutil.rmtree(RunDir(tmp_path).milestones)
  diloco_jax.run(Clock(), make_config(steps=16), 'threads', tmp_path)
  assert milestones.kept(tmp_path) == [x for x in (8, 12, 16) if x >= steps]
  for step in milestones.kept(tmp_path):
    assert step <= at(tmp_path, step)[0] < step + 4


@pytest.mark.parametrize('crash_s', [3.5, 4.1, 8.2])
def test_a_simulated_syncer_crash_loses_no_milestone(crash_s, tmp_path):
  crash = plan.Fault(crash_s, plan.CRASH_SYNCER, plan.SYNCER, 1.0)
  result = in_process.run_in_virtual_time(
    Clock(), config_lib.resolve(make_config(steps=16)), tmp_path,
    world_of=lambda calm: dataclasses.replace(calm, faults=(crash,)),
  )  # fmt: skip
  assert 'recovered' in [x['kind'] for x in result.tape]
  kept = {x: at(tmp_path, x)[0] for x in milestones.kept(tmp_path)}
  assert kept == {x: x for x in (4, 8, 12, 16)}


@pytest.mark.slow
class KilledSyncerTest(absltest.TestCase):
  @pytest.mark.extended
  def test_its_successor_keeps_the_remaining_milestones(self):
    run = train_test.Running(
      self, *train_test.FLAGS, '--config.islands=1',
      '--config.launch.step_floor_ms=50', '--config.checkpoint.keep_every=40',
      '--config.preset=diloco',
    )  # fmt: skip
    run.wait_for_step(0, 60)
    os.kill(run.pid('syncer', 0), signal.SIGKILL)
    code, output = run.finish()
    self.assertEqual(code, 0, output)
    self.assertNotEmpty(run.lines('recovered'))
    self.assertEqual(milestones.kept(run.workdir), [40, 80, 120])
    jax.tree.map(
      np.testing.assert_array_equal,
      diloco_jax.load(run.workdir, step=120).params,
      diloco_jax.load(run.workdir).params,
    )
