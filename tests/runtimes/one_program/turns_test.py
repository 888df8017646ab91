"""Islands that share a device take turns where they cannot be stacked."""

import json
import os
import subprocess
import sys

import jax
import optax
import pytest

import diloco_jax
from diloco_jax.planner import gpu_compiler
from diloco_jax.runs.memory import device_memory
from diloco_jax.runtimes.one_program import island_map
from diloco_jax.runtimes.one_program import program
from diloco_jax.training import sharding
from diloco_jax.training import tpu_compiler
from tests import companions
from tests import releases
from tests.runtimes.virtual import trial


def trained():
  config = trial.config(islands=4, steps=16, norm='fast')
  config.data.batch, config.launch.runtime = 1024, 'one_program'
  return diloco_jax.run(
    trial.Task(config),
    config,
    'one_program',
    inner_optimizer=lambda x: optax.sgd(x.lr),
  )


def compare_with_the_stack(patch):
  compile_step, sizes = program.Program.compile, []

  def measured(self, batch):
    compiled = compile_step(self, batch)
    sizes.append((tpu_compiler.describe(compiled).bytes, self.takes_turns))
    return compiled

  patch.setattr(program.Program, 'compile', measured)
  expected = trained()
  patch.setattr(device_memory, 'limit', lambda _: sizes[0][0] - 1)
  assert trial.distance(trained().params, expected.params) < 1e-5
  assert [x for _, x in sizes] == [False, True]


@pytest.mark.integration
def test_a_stack_that_does_not_fit_gives_way_to_turns(monkeypatch):
  compare_with_the_stack(monkeypatch)


@pytest.mark.slow
@pytest.mark.untimed
def test_two_devices_each_take_their_islands_in_turn():
  env = os.environ | {'PYTHONPATH': str(releases.ROOT)}
  subprocess.run(companions.command(__file__), env=env, check=True)


@pytest.mark.integration
def test_a_loss_with_cudnn_and_a_mask_is_mapped():
  def attend(q, mask):
    return jax.nn.dot_product_attention(
      q, q, q, mask=mask, implementation='cudnn'
    )

  q = jax.ShapeDtypeStruct((2, 3, 128, 4, 64), 'bfloat16')
  mask = jax.ShapeDtypeStruct((2, 3, 1, 128, 128), bool)
  mesh = sharding.make_program_mesh(sharding.MeshOptions(), 2, 1)
  with gpu_compiler.as_if_on('h100:1'):
    with pytest.raises(TypeError):
      jax.eval_shape(jax.vmap(attend), q, mask)
    found = jax.eval_shape(
      lambda *x: island_map.stacked(mesh, attend, *x), q, mask
    )
  assert found.shape == q.shape


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.skipif(
  not gpu_compiler.is_installed(), reason='needs the extra cuda'
)
def test_the_gpu_compiler_fits_the_published_table_into_one_h100():
  words = (
    'plan --config=experiments/configs/published_178m.py --topology=h100:1'
  )
  plan = json.loads(
    subprocess.check_output(
      [sys.executable, '-m', 'diloco_jax', *words.split(), '--json']
    )
  )
  assert (plan['fits'], plan['not_compiled']) == (True, None)


if __name__ == '__main__':
  jax.config.update('jax_num_cpu_devices', 2)
  compare_with_the_stack(pytest.MonkeyPatch())
