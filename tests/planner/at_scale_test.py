"""The plan of lm_1b advises links, shards and a recipe for many islands."""

import dataclasses
import functools
import math

import pytest

from diloco_jax import config as config_lib
from diloco_jax.config import recipes
from diloco_jax.config.builtin import lm_1b
from diloco_jax.planner import estimate
from diloco_jax.planner import footprint
from diloco_jax.planner import keeping_up
from diloco_jax.planner import links
from diloco_jax.planner import report
from diloco_jax.planner import sizing
from diloco_jax.runs import assembly

pytestmark = pytest.mark.integration


def _run(**settings):
  config = lm_1b.get_config()
  config.update_from_flattened_dict(settings)
  return config_lib.resolve(config)


@functools.cache
def _plan(merge='rda'):
  run = _run(**{'islands': 100, 'sync.merge': merge})
  return estimate.slice_plan(run, assembly.make_task(run), 16)


def test_an_island_catches_up_on_the_advised_link_but_not_on_a_full_one():
  plan = _plan()
  steady = 8 * plan.download / (plan.period * plan.step_s)
  advised = links.advised(plan)
  assert advised.syncer > 100 * 1.25 * steady
  download_s = 32 * plan.parameters / advised.island
  assert download_s < links.rejoin(plan, advised).seconds < 2 * download_s
  assert links.rejoin(plan, links.Links(steady, math.inf)) is None
  assert links.syncer_restart(plan, advised).bytes == 4 * plan.parameters


def test_the_advised_shards_keep_up_and_get_their_cores():
  assert keeping_up.with_enough_shards(_plan()).shards <= 4
  plan = dataclasses.replace(_plan(), islands=200)
  assert keeping_up.syncer_cores(plan) is None
  sharded = keeping_up.with_enough_shards(plan)
  assert sizing.needs(sharded).head_cores > keeping_up.syncer_cores(sharded)
  text = '\n'.join(report.lines(plan, None))
  assert f'sync.shards={sharded.shards} and' in text
  assert 'shards rule out' in text


def test_decoding_costs_memory_and_is_named():
  own_rule = _plan('tests.algorithm.transformation_test:median')
  assert (
    footprint.peaks(_plan()).syncer < 0.7 * footprint.peaks(own_rule).syncer
  )
  assert 'need not decode' in '\n'.join(report.lines(own_rule, None))


def test_only_many_adamw_islands_are_pointed_to_another_recipe():
  assert 'pretrain_1b_gpu' in recipes.advice(_run(islands=16))
  assert not recipes.advice(_run(islands=8))
  assert not recipes.advice(_run(**{'islands': 16, 'inner.optimizer': 'muon'}))
