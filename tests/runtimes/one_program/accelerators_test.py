"""One program on devices that this machine does not have."""

import importlib
import json
import queue
import subprocess
import sys

import jax
import pytest

from diloco_jax import config as config_lib
from diloco_jax.errors import UserError
from diloco_jax.host import accelerators
from diloco_jax.planner import estimate
from diloco_jax.planner import gpu_compiler
from diloco_jax.runtimes.one_program import planning
from diloco_jax.training import flops
from diloco_jax.training import platforms
from diloco_jax.training import sharding


def resolved(name, **settings):
  config = importlib.import_module(
    f'diloco_jax.config.builtin.{name}'
  ).get_config()
  config.launch.runtime = 'one_program'
  config.update_from_flattened_dict(
    {k.replace('__', '.'): x for k, x in settings.items()}
  )
  return config_lib.resolve(config)


@pytest.mark.slow
@pytest.mark.untimed
def test_lm_1b_lowers_for_64_tpu_chips_with_all_state_sharded():
  program, step = planning.traced(resolved('lm_1b', mesh__topology='v5e:8x8'))
  assert program.mesh.axis_sizes == (4, 1, 16, 1, 1)
  assert 'tpu_custom_call' in step.lower(lowering_platforms=('tpu',)).as_text()
  # The parameters, two moments, the global model, its momentum, what is unsent
  # of it, and the pending merges.
  one_copy = 4 * sum(program.layout.sizes) / 16
  assert sharding.device_bytes(program.shapes) / one_copy == pytest.approx(
    7, 0.01
  )


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.skipif(
  not gpu_compiler.is_installed(), reason='needs the extra cuda'
)
def test_the_gpu_compiler_fits_lm_1b_into_32_h100s():
  words = 'plan --config=lm_1b_gpu --topology=h100:32 --json --config.launch.runtime=one_program'
  plan = json.loads(
    subprocess.check_output(
      [sys.executable, '-m', 'diloco_jax', *words.split()]
    )
  )
  assert (plan['fits'], plan['not_compiled'], plan['attention']) == (
    True,
    None,
    'cudnn',
  )


@pytest.mark.integration
def test_cudnn_is_mapped_over_islands_with_packed_documents():
  run = resolved(
    'tiny', mesh__topology='h100:2', inner__bf16=True, model__width=128,
    model__heads=2, model__window=64, data__sequence=128,
    data__mask_documents=True, data__end_token=10,
  )  # fmt: skip
  plan = planning.make(run)
  assert (plan.attention, plan.mesh['island'], plan.fits) == ('cudnn', 2, True)
  assert '2 islands in one program on h100:2' in next(plan.lines())


@pytest.fixture
def tpu(monkeypatch):
  monkeypatch.setattr(
    accelerators, 'expected_platform', lambda _: accelerators.TPU
  )
  monkeypatch.setattr(jax, 'default_backend', lambda: 'tpu')
  for name in 'TPU_PROCESS_BOUNDS', 'TPU_HOST_BOUNDS', 'TPU_WORKER_HOSTNAMES':
    monkeypatch.delenv(name, raising=False)


def test_one_host_of_a_slice_says_what_to_run(tpu, monkeypatch):
  monkeypatch.setenv('TPU_WORKER_HOSTNAMES', 'a,b,c,d')
  with pytest.raises(
    UserError, match=r'one_program --config\.mesh\.processes=4'
  ):
    platforms.require()
  monkeypatch.setenv('TPU_PROCESS_BOUNDS', '1,1,1')  # The host is used alone.
  platforms.require()


def test_a_tpu_that_does_not_start_says_what_to_run(tpu, monkeypatch):
  said = queue.SimpleQueue()
  monkeypatch.setattr(platforms, '_SLOW_START_S', 0)
  monkeypatch.setattr(platforms.logs, 'tell', lambda _, text: said.put(text))

  def waiting():
    assert 'mesh.processes=HOSTS' in said.get(timeout=60)
    return 'tpu'

  monkeypatch.setattr(jax, 'default_backend', waiting)
  platforms.require()


@pytest.mark.integration
def test_an_island_has_the_same_flops_on_the_mesh_of_all_islands():
  """Fused attention and Muon are mapped over the devices of the whole mesh."""
  small = {'model__depth': 1, 'sync__fragments': 1, 'mesh__fsdp': 16}
  run = resolved('pretrain_1b', mesh__topology='v5e:8x8', **small)
  program, _ = planning.traced(run)
  alone = estimate.make_island(run, 16)
  expected = flops.count(alone.step.jaxpr.jaxpr)
  assert (
    flops.count(program.trainer.train_step.trace(alone.batch).jaxpr.jaxpr)
    == expected
  )


@pytest.mark.integration
def test_the_plan_of_a_program_points_out_waste(monkeypatch):
  monkeypatch.setattr(gpu_compiler, 'is_installed', lambda: False)
  settings = {
    'mesh__topology': 'h100:32',
    'model__depth': 1,
    'sync__fragments': 1,
  }
  plan = planning.make(resolved('lm_1b_gpu', **settings))
  assert '--config.model.remat=False' in list(plan.lines())[-1]
  assert (
    '--config.inner.accumulate=1'
    in json.loads(plan.as_json())['leaner']['flags']
  )
  settings |= {
    'model__remat': False,
    'model__scan': False,
    'inner__accumulate': 1,
  }
  assert planning.make(resolved('lm_1b_gpu', **settings)).leaner is None
