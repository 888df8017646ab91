"""Whole runs and plans with IsoLoCo's merge."""

import dataclasses
import importlib

import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax.config.builtin import isotropic_merge
from diloco_jax.config.builtin import lm_1b
from diloco_jax.planner import estimate
from diloco_jax.planner import keeping_up
from diloco_jax.planner import sizing
from diloco_jax.runs import assembly
from diloco_jax.training import topologies

pytestmark = pytest.mark.integration


def small():
  config = isotropic_merge.get_config()
  config.islands, config.steps = 2, 48
  config.model.width, config.model.depth, config.data.sequence = 16, 1, 16
  config.sync.period, config.sync.fragments = 8, 4
  config.metrics.final_eval_tokens, config.metrics.status_port = 1024, -1
  return config


@pytest.mark.parametrize(
  ('runtime', 'shards'), [('virtual', 1), ('threads', 2)]
)
def test_islands_learn(runtime, shards):
  config = small()
  config.sync.shards, config.launch.step_floor_ms = shards, 20
  task = assembly.make_task(config_lib.resolve(config))
  result = diloco_jax.run(task, config, runtime=runtime)
  assert result.summary['status'] == 'ok'
  assert result.summary['eval_loss'] < 4.0  # It starts at 5.5.


def test_the_plan_counts_the_merge():
  config, loads = lm_1b.get_config(), {}
  config.model.depth, config.sync.fragments = 2, 1
  for rule in 'mean', 'isotropic':
    config.sync.merge = rule
    run = config_lib.resolve(config)
    plan = estimate.slice_plan(run, assembly.make_task(run), 16)
    loads[rule] = keeping_up.load(dataclasses.replace(plan, step_s=1.0)).merging
  assert loads['isotropic'] > 5 * loads['mean']


@pytest.mark.parametrize(
  ('name', 'rule'),
  [
    *((x, 'rda') for x in ('lm_12b', 'lm_moe')),
    *((x, 'isotropic') for x in ('lm_1b', 'lm_1b_gpu', 'bert_large')),
  ],
)
def test_a_shipped_config_keeps_up_on_32_cores(name, rule):
  config = importlib.import_module(
    f'diloco_jax.config.builtin.{name}'
  ).get_config()
  config.sync.merge = rule
  run = config_lib.resolve(config)
  chips = topologies.find(run.mesh.topology).chips
  plan = estimate.slice_plan(run, assembly.make_task(run), chips)
  load, cores = keeping_up.load(plan), keeping_up.syncer_cores(plan)
  assert load.encoding < 1 and load.merging <= cores
  assert cores < sizing.needs(plan).head_cores <= 32

  hurried = dataclasses.replace(plan, step_s=plan.step_s / 20)
  assert keeping_up.syncer_cores(hurried) is None
  period = keeping_up.shortest_period(hurried)
  assert keeping_up.syncer_cores(dataclasses.replace(hurried, period=period))
