"""Training steps with fused attention, built for devices that are not here.

Lowering needs only JAX. Compiling for a TPU needs the extra `tpu`.
"""

import dataclasses
import re

import jax
import jax.numpy as jnp
import pytest

from diloco_jax import config as config_lib
from diloco_jax.config import builtin
from diloco_jax.config import files
from diloco_jax.data.options import MaskedDataOptions
from diloco_jax.models.options import ModelOptions
from diloco_jax.planner import estimate
from diloco_jax.tasks.language_model import LanguageModelTask
from diloco_jax.tasks.masked_language_model import MaskedLanguageModelTask
from diloco_jax.training import sharding
from diloco_jax.training import topologies
from diloco_jax.training import tpu_compiler
from diloco_jax.training.inner_optimizer import InnerOptions
from diloco_jax.training.trainer import Trainer
from tests.models import meshes

pytestmark = pytest.mark.integration

MODEL = ModelOptions(width=512, depth=1, heads=4, kv_heads=2, loss_chunk=512)
LENGTH = 4096
BATCH = {'tokens': jax.ShapeDtypeStruct((2, LENGTH + 1), jnp.int32)}
TASKS = {
  'causal': (LanguageModelTask, {}, False),
  'bidirectional': (MaskedLanguageModelTask, {'head_size': 64}, False),
  'packed': (LanguageModelTask, {'scan': True, 'remat': True}, True),
}


def make_task(name, **changes):
  cls, own, packed = TASKS[name]
  data = MaskedDataOptions(
    sequence=LENGTH, batch=2, mask_documents=packed, end_token=0
  )
  return cls(dataclasses.replace(MODEL, **own | changes), data, 0)


def traced_gradient(task, mesh):
  key = jax.random.key(0)
  params = jax.tree.map(
    lambda x: jax.ShapeDtypeStruct(x.shape, jnp.bfloat16),
    jax.eval_shape(task.init, key)[0],
  )
  gradient = jax.grad(lambda *x: task.loss(x[0], {}, x[1], x[2], True)[0])
  with jax.sharding.use_abstract_mesh(mesh):
    return jax.jit(gradient).trace(params, BATCH, jax.eval_shape(lambda: key))


def tpu_program(task):
  mesh = meshes.abstract('TPU v5 lite', fsdp=2, tensor=2)
  traced = traced_gradient(task, mesh)
  return traced.lower(lowering_platforms=('tpu',)).as_text()


@pytest.mark.parametrize('name', TASKS)
def test_a_step_for_tpus_has_the_kernels_and_no_score_matrix(name):
  text = tpu_program(make_task(name))
  kernels = set(re.findall(r'kernel_name = "splash_mha_([a-z]+)', text))
  assert kernels == {'fwd', 'dq', 'dkv'}
  assert f'{LENGTH}x{LENGTH}' not in text


def test_plain_attention_has_the_score_matrix():
  text = tpu_program(make_task('causal', attention='xla'))
  assert f'{LENGTH}x{LENGTH}' in text
  assert 'splash' not in text


POLICIES = ('input', 'attention', 'matmuls')


def test_remat_policies_save_the_work_that_they_name():
  texts = [tpu_program(make_task('packed', remat_policy=x)) for x in POLICIES]
  # The backward kernels share one call.
  assert [x.count('call @_splash_attention') for x in texts] == [3, 2, 2]
  assert texts[2].count('dot_general') < texts[1].count('dot_general')


@pytest.mark.usefixtures('gpu')
def test_remat_policies_save_the_output_of_cudnn():
  mesh = meshes.abstract('NVIDIA A100', fsdp=2, tensor=2)
  tasks = [
    make_task('packed', remat_policy=x, attention='cudnn') for x in POLICIES
  ]
  texts = [str(traced_gradient(x, mesh).jaxpr) for x in tasks]
  assert [x.count('attention_fwd_wrapper[') for x in texts] == [2, 1, 1]


@pytest.mark.slow
@pytest.mark.untimed
@pytest.mark.skipif(
  not tpu_compiler.is_installed(), reason='needs the extra tpu'
)
@pytest.mark.parametrize('name', TASKS)
def test_the_tpu_compiler_accepts_the_step(name):
  trainer = Trainer(
    make_task(name),
    InnerOptions(bf16=True),
    sharding.MeshOptions(data=1, fsdp=2, tensor=2),
    seed=0,
    batch_size=2,
    devices=tpu_compiler.devices('v5e:2x2'),
  )
  assert (
    'splash_mha_dkv'
    in trainer.train_step.trace(BATCH).lower().compile().as_text()
  )


@pytest.mark.parametrize(
  ('block', 'wanted'), [(512, 512), (2048, 2048), (128, 128)]
)
def test_the_tile_of_splash_is_a_setting(block, wanted):
  mesh = meshes.abstract('TPU v5 lite')
  jaxpr = traced_gradient(make_task('causal', splash_block=block), mesh).jaxpr
  assert f'f32[{wanted},128]' in str(jaxpr)


@pytest.mark.usefixtures('gpu')
def test_packed_documents_on_gpus_keep_their_output():
  mesh = meshes.abstract('NVIDIA A100', fsdp=2, tensor=2)
  texts = [
    str(traced_gradient(make_task('packed', remat_policy=x), mesh).jaxpr)
    for x in POLICIES
  ]
  assert [x.count('dot_product_attention_fwd') for x in texts] == [2, 1, 1]


def shipped_transformers():
  for name in builtin.FILES:
    # These have no transformer, or would download one.
    if not name.startswith(
      ('fleet', 'connect', 'smollm', 'lora', 'sites', 'resnet')
    ):
      marks = [pytest.mark.slow, pytest.mark.untimed] * (name != 'lm_1b')
      yield pytest.param(name, marks=marks)


@pytest.mark.parametrize('name', list(shipped_transformers()))
def test_the_whole_step_of_a_shipped_config_lowers_for_tpus(name):
  config, _ = files.load(name)
  own = topologies.tpu(config.mesh.topology)
  config.mesh.topology = own or 'v5e:2x2'
  if not own:
    config.data.batch *= 4
  run = config_lib.resolve(config)
  island = estimate.make_island(run, topologies.find(run.mesh.topology).chips)
  text = island.step.lower(lowering_platforms=('tpu',)).as_text()
  assert ('splash_mha_dkv' in text) == (island.attention.kernel == 'splash')
  assert island.attention.kernel == 'splash' or not own
  assert 'stablehlo.case' not in text  # A branch would make the host wait.
