"""Training with `inner.fp8`, which a CPU emulates."""

import dataclasses
import json
import os
import pathlib
import re
import subprocess

import jax
import numpy as np
import optax
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax.errors import UserError
from diloco_jax.planner import estimate
from diloco_jax.planner import gpu_compiler
from diloco_jax.runs import assembly
from diloco_jax.tasks.language_model import LanguageModelTask
from diloco_jax.training import utilization
from tests import companions

COMPANION = pathlib.Path(__file__).with_name('precision_companion.py')
BATCH = {'tokens': np.random.default_rng(0).integers(0, 256, (4, 17), np.int32)}
FP8 = {'inner.fp8': True}
SMALL = {
  'islands': 2,
  'steps': 8,
  'model.width': 32,
  'model.depth': 2,
  'model.heads': 2,
  'data.sequence': 16,
  'data.batch': 4,
  'inner.warmup_steps': 2,
  'sync.period': 4,
  'sync.fragments': 1,
  'metrics.final_eval_tokens': 256,
}


def configured(settings):
  config = config_lib.default_config()
  config.update_from_flattened_dict(SMALL | settings)
  return config


def trainer_of(settings):
  settings = dict(settings)
  rank = settings.pop(
    'lora.rank', 0
  )  # A config with adapters needs a base model.
  run = config_lib.resolve(configured(settings))
  run = dataclasses.replace(run, lora=dataclasses.replace(run.lora, rank=rank))
  return assembly.make_trainer(run, assembly.make_task(run))


def fp8_products(traced):
  text = traced.lower().as_text()
  return len(re.findall(r'dot_general .*xf8E\w+>, tensor<\w+xf8E', text))


@pytest.mark.integration
@pytest.mark.parametrize(
  ('settings', 'products'),
  [
    # Each of a layer's seven projections has a product and two gradients.
    ({'inner.bf16': True}, 2 * 21),
    ({'inner.accumulate': 2}, 2 * 21),
    ({'model.scan': True}, 21),
    ({'model.remat': True, 'model.remat_policy': 'matmuls'}, 2 * 21),
    # The backward pass does not need the output of the last projection again.
    ({'model.remat': True, 'model.scan': True}, 21 + 6),
    ({'model.experts': 2}, 2 * 12),
    # Frozen matrices have no gradient, and neither has the first layer's input.
    ({'lora.rank': 2}, 2 * 14 - 3),
  ],
)
def test_every_projection_is_in_fp8_at_the_same_model_flops(settings, products):
  plain, quantized = trainer_of(settings), trainer_of(settings | FP8)
  assert fp8_products(plain.train_step.trace(BATCH)) == 0
  assert fp8_products(quantized.train_step.trace(BATCH)) == products
  assert jax.tree.map(lambda x: x.dtype, quantized.carry) == jax.tree.map(
    lambda x: x.dtype, plain.carry
  )
  flops = [utilization.model_flops(x, BATCH, 1) for x in (plain, quantized)]
  assert flops[0] == flops[1]


@pytest.mark.integration
@pytest.mark.accelerator
def test_the_gradient_is_close_and_the_evaluation_is_unchanged():
  plain, quantized = trainer_of({}), trainer_of(FP8)
  params = plain.init()

  def gradient(trainer):
    def loss(params):
      return trainer.model.loss(params, {}, BATCH, jax.random.key(0))[0]

    return jax.jit(jax.grad(loss))(params)

  exact = gradient(plain)
  error = optax.tree.norm(optax.tree.sub(gradient(quantized), exact))
  assert 0.01 < error / optax.tree.norm(exact) < 0.2
  losses = [x.evaluate(params, [BATCH], {})['loss'] for x in (plain, quantized)]
  assert losses[0] == losses[1]


@pytest.mark.integration
def test_a_run_resumes_with_and_without_it(tmp_path):
  losses = []
  for steps, fp8 in (8, False), (16, True), (24, False):
    settings = {'steps': steps, 'inner.total_steps': 24, 'inner.fp8': fp8}
    result = diloco_jax.run(
      None, configured(settings), 'one_program', workdir=tmp_path
    )
    losses.append(result.summary['eval_loss'])
  assert losses[0] > losses[1] > losses[2]


def test_a_loss_without_the_transformer_is_refused():
  class Bigrams(LanguageModelTask):
    def loss(self, params, state, batch, key, train):
      return params['embed'][batch['tokens']].mean(), (state, {})

  run = config_lib.resolve(configured(FP8))
  trainer = assembly.make_trainer(run, Bigrams(run.model, run.data, 0))
  with pytest.raises(UserError, match=r'inner.fp8.*built-in transformer'):
    trainer.compile(BATCH)


def test_an_own_loop_is_refused():
  with pytest.raises(UserError, match=r'inner.fp8.*own training loops'):
    config_lib.resolve(configured(FP8 | {'task': 'connect'}))


@pytest.mark.integration
def test_an_accelerator_without_fp8_units_is_refused():
  def plan(topology):
    settings = FP8 | {'mesh.topology': topology}
    return estimate.traced_plan(config_lib.resolve(configured(settings)))

  assert 'without any gain from FP8' in plan('l4:1').speed_source
  for topology in 'a100:1', 'v5e:1x1':
    with pytest.raises(UserError, match=r'inner.fp8.*compute capability 8.9'):
      plan(topology)


@pytest.mark.integration
def test_plan_counts_the_smaller_activations():
  def activations(settings):
    settings = settings | {'inner.bf16': True, 'mesh.topology': 'h100:1'}
    run = config_lib.resolve(configured(settings | {'data.batch': 256}))
    return estimate.traced_plan(run).activations

  assert activations(FP8) < activations({})


def call_companion(*words):
  command = companions.command(COMPANION, *words)
  path = os.pathsep.join(
    [str(COMPANION.parents[2]), os.getenv('PYTHONPATH', '')]
  )
  output = subprocess.check_output(
    command, env=os.environ | {'PYTHONPATH': path}
  )
  return json.loads(output.splitlines()[-1])


@pytest.mark.slow
@pytest.mark.untimed
def test_a_sharded_step_has_the_gradient_of_one_device():
  errors = call_companion('sharded')
  # A sum in another order can change the rounding of a few values.
  assert errors['sharded'] < 0.1 * errors['without_fp8']


@pytest.mark.slow
@pytest.mark.untimed
@pytest.mark.skipif(
  not gpu_compiler.is_installed(), reason='needs the extra cuda'
)
@pytest.mark.parametrize('case', ['one', 'eight', 'one_program'])
def test_the_gpu_compiler_calls_cublas_for_every_projection(case):
  plain, quantized = call_companion(case, 2)
  assert (plain['fp8_calls'], quantized['fp8_calls']) == (0, 2 * 21)
  assert quantized['gib'] <= plain['gib']
