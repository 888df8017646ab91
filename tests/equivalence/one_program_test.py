"""The transformation equals virtual time, and shards without changing."""

import socket
import subprocess

import jax
import numpy as np
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax.errors import UserError
from diloco_jax.planner import gpu_compiler
from diloco_jax.runs import assembly
from experiments import one_program
from tests import companions
from tests.equivalence import one_program_companion as companion


def _assert_close(one, other):
  for x, y in zip(*map(jax.tree.leaves, (one, other)), strict=True):
    np.testing.assert_allclose(x, y, atol=1e-5, rtol=0)


@pytest.mark.integration
@pytest.mark.parametrize('preset', ['diloco', 'streaming_diloco'])
def test_it_equals_virtual_time(preset):
  run = config_lib.resolve(companion.get_config(preset))
  params, loss = one_program.train(run)
  result = diloco_jax.run(assembly.make_task(run), run, 'virtual')
  _assert_close(params, result.params)
  assert loss == pytest.approx(result.summary['eval_loss'], abs=1e-5)


def test_settings_that_need_real_islands_are_refused():
  config = companion.get_config('async_diloco')
  config.launch.unequal = '1.launch.speed=0.5'
  with pytest.raises(UserError) as caught:
    one_program.train(config_lib.resolve(config))
  assert {x.where for x in caught.value.problems} == {
    'sync.round_members',
    'launch.unequal',
  }


def test_it_lowers_for_tpus():
  step, _ = companion.traced(jax.devices()[:1])
  assert 'stablehlo.while' in step.lower(lowering_platforms=('tpu',)).as_text()


@pytest.mark.slow
def test_eight_devices_in_two_processes_resume_and_equal_one_device(tmp_path):
  def train():
    with socket.create_server(('127.0.0.1', 0)) as free:
      address = f'127.0.0.1:{free.getsockname()[1]}'
    flags = f'--config={companion.__file__} --workdir={tmp_path}/run --save_every=9 --distributed --config.mesh.data=1 --config.mesh.fsdp=2'
    both = [
      subprocess.Popen(
        companions.command(companion.__file__, address, k, *flags.split())
      )
      for k in range(2)
    ]
    try:
      assert [x.wait(400) for x in both] == [0, 0]
    finally:
      for x in both:
        x.kill()

  train()
  saved = tmp_path / 'run/checkpoints/program'
  (saved / '14').rename(tmp_path / 'uninterrupted')
  (tmp_path / 'run/summary.json').unlink()
  written = (saved / '9').stat().st_mtime_ns
  train()
  assert (saved / '9').stat().st_mtime_ns == written
  assert (saved / '14').exists()
  run = config_lib.resolve(companion.get_config())
  _assert_close(
    diloco_jax.load(tmp_path / 'run').params, one_program.train(run)[0]
  )


@pytest.mark.slow
@pytest.mark.skipif(
  not gpu_compiler.is_installed(), reason='needs the extra cuda'
)
@pytest.mark.parametrize('check', companion.GPU_CHECKS)
def test_the_gpu_compiler(check):
  subprocess.run(companions.command(companion.__file__, check), check=True)
