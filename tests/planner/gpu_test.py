"""Plans for GPUs, the check before the first step, and the GPU compiler."""

import contextlib
import io
import json
import pathlib
import re
import subprocess
import sys
from unittest import mock

import jax
import numpy as np
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax import main
from diloco_jax.config.builtin import tiny
from diloco_jax.errors import UserError
from diloco_jax.host import xla
from diloco_jax.island.exchange import moving
from diloco_jax.planner import gpu_compiler
from diloco_jax.runs import assembly
from diloco_jax.runs.corpus import preparation
from diloco_jax.runs.memory import device_memory
from diloco_jax.training import topologies
from diloco_jax.training import tpu_compiler

pytestmark = pytest.mark.integration

GIB = 2**30
BENCHMARK = (
  pathlib.Path(__file__).parents[2] / 'experiments/benchmarks/accelerators.py'
)


def plan(*flags):
  with (
    mock.patch.object(gpu_compiler, 'is_installed', return_value=False),
    contextlib.redirect_stdout(io.StringIO()) as out,
  ):
    code = main.main(['', 'plan', '--json', *flags])
  return code, json.loads(out.getvalue())


@pytest.mark.parametrize(
  ('name', 'chips', 'hosts'),
  [('t4:1', 1, 1), ('a100-80gb:8', 8, 1), ('h100:32', 32, 4), ('l4:3x2', 6, 3)],
)
def test_names_of_gpu_topologies(name, chips, hosts):
  assert name in topologies.Allowed()
  assert (topologies.find(name).chips, topologies.find(name).hosts) == (
    chips,
    hosts,
  )


@pytest.mark.parametrize(
  'name', ['h100', 'h100:0', 'h100:12', 'h100:2x99', 'z200:8', '0gb-1tflops:1']
)
def test_other_names_are_refused(name):
  assert name not in topologies.Allowed()


def test_a_config_for_tpus_is_scaled_to_the_gpus(capsys):
  flags = '--config=lm_1b', '--config.model.depth=3'
  code, found = plan(*flags, '--topology=h100:2x2')
  assert (code, found['chips'], found['local_chips']) == (0, 4, 2)
  assert found['attention'] == 'cudnn'
  assert found['chip_limit'] == int(0.9 * 84_942_979_072)
  assert (
    '--config.mesh.fsdp=4 --config.inner.accumulate=16'
    in capsys.readouterr().err
  )
  # No second copy of the state is on a GPU.
  assert (
    found['chip']['copy for a checkpoint'] < found['chip']['parameters'] / 100
  )
  assert found['host_load']['merging'] > found['host_load']['encoding'] > 0


def test_without_a_compiler_the_total_includes_the_activations(capsys):
  with mock.patch.object(gpu_compiler, 'is_installed', return_value=False):
    main.main(['', 'plan', '--config=lm_1b_gpu', '--config.model.depth=3'])
  text = capsys.readouterr().out
  resident, activations, total = (
    float(re.search(rf'([\d.]+)  {x}', text)[1])
    for x in ('together', 'activations', 'estimated, in all: may fit')
  )
  assert activations > 0.1
  assert total == pytest.approx(resident + activations, abs=0.002)


def test_a_t4_has_no_fused_kernel_and_no_room(monkeypatch):
  monkeypatch.setenv('XLA_CLIENT_MEM_FRACTION', '0.75')
  code, found = plan('--config=lm_1b', '--topology=t4:1', '--config.model.scan')
  assert (code, found['fits'], found['attention']) == (1, False, 'xla')


def test_without_a_topology_this_machine_is_judged():
  flags = '--config=tiny', '--config.mesh.peak_tflops=989'
  assert plan(*flags)[0] == 0
  code, found = plan(
    *flags, '--config.data.sequence=262144', '--config.data.batch=8'
  )
  assert (code, found['fits']) == (1, False)
  assert found['link_bits_per_s'] > 0


def test_the_evaluator_on_a_cpu_is_planned_with_its_scores():
  flags = '--config=tiny', '--topology=h100:1', '--config.data.batch=1'
  sizes = [
    plan(*flags, f'--config.data.sequence={x}')[1]['evaluator'][
      'activations, beyond that'
    ]
    for x in (2**15, 2**16)
  ]
  heads = tiny.get_config().model.heads
  assert sizes[0] > 4 * 2**15 * 256 * heads
  assert sizes[1] == pytest.approx(2 * sizes[0], rel=0.01)


def test_islands_that_share_a_device_add_up():
  chip = {
    'exchange': 1,
    'copy for a checkpoint': 2,
    'only during an adoption': 3,
  }
  step = tpu_compiler.Compiled(110, 10, 0, 0, evaluation_bytes=50)
  alone = device_memory.moments(chip, step, device_memory.Sharing())
  assert alone == {
    'step': 111,
    'checkpoint': 113,
    'adoption': 114,
    'evaluation': 50,
  }
  shared = device_memory.moments(chip, step, device_memory.Sharing(2, True))
  assert shared == {
    'step': 212,
    'checkpoint': 216,
    'adoption': 215,
    'evaluation': 262,
  }


@pytest.mark.parametrize(
  ('runtime', 'moment'), [('processes', 'adoption'), ('threads', 'evaluation')]
)
def test_an_island_checks_its_worst_moment(monkeypatch, runtime, moment):
  config = tiny.get_config()
  config.launch.runtime = runtime
  run = config_lib.resolve(config)
  task = assembly.make_task(run)
  trainer = assembly.make_trainer(run, task)
  compiled = trainer.compile(preparation.blank_batch(task))
  monkeypatch.setattr(xla, 'platform', lambda mesh: 'gpu')
  monkeypatch.setattr(xla, 'step_options', lambda mesh: {})
  monkeypatch.setattr(device_memory, 'limit', lambda trainer: GIB)
  assert not device_memory.check(run, task, trainer, compiled)
  step = tpu_compiler.describe(compiled).bytes
  monkeypatch.setattr(device_memory, 'limit', lambda trainer: step + 1)
  with pytest.raises(UserError, match=f'during one {moment}.*MEM_FRACTION'):
    device_memory.check(run, task, trainer, compiled)


@pytest.mark.integration
def test_anchors_that_do_not_fit_are_offloaded_and_change_no_result(
  monkeypatch,
):
  config = tiny.get_config()
  config.preset, config.launch.runtime = 'diloco', 'threads'
  run = config_lib.resolve(config)
  task = assembly.make_task(run)
  trainer = assembly.make_trainer(run, task)
  compiled = trainer.compile(preparation.blank_batch(task))
  with monkeypatch.context() as patch:
    patch.setattr(xla, 'platform', lambda mesh: 'gpu')
    patch.setattr(xla, 'step_options', lambda mesh: {})
    patch.setattr(device_memory, 'limit', lambda trainer: GIB)
    require = mock.Mock(wraps=device_memory.require)
    patch.setattr(device_memory, 'require', require)
    assert not device_memory.check(run, task, trainer, compiled)
    peak = max(require.call_args.args[2].values())
    patch.setattr(device_memory, 'limit', lambda trainer: peak - 1)
    assert device_memory.check(run, task, trainer, compiled)
  expected = diloco_jax.run(task, config, 'threads').params
  monkeypatch.setattr(device_memory, 'check', lambda *_: True)
  with mock.patch.object(moving, 'to_memory', wraps=moving.to_memory) as moved:
    found = diloco_jax.run(task, config, 'threads').params
  assert {x.args[1] for x in moved.mock_calls} == {'device', 'pinned_host'}
  jax.tree.map(np.testing.assert_array_equal, found, expected)


def test_only_one_module_uses_private_names_of_jax():
  package = pathlib.Path(main.__file__).parent
  users = [x.name for x in package.rglob('*.py') if 'jax._src' in x.read_text()]
  assert users == ['private_jax.py']


@pytest.mark.slow
@pytest.mark.untimed
@pytest.mark.skipif(
  not gpu_compiler.is_installed(), reason='needs the extra cuda'
)
@pytest.mark.parametrize(
  ('case', 'bounds'),
  [
    ('one_h100', {'step_gib': 9.5, 'checkpoint_ratio': 1.1}),
    ('evaluation', {'evaluation_gib': 4}),
    # The mask of the documents takes 2 GiB at this length.
    ('eight_h100s', {'step_gib': 9.5, 'largest_all_reduce_mib': 1}),
  ],
)
def test_the_gpu_compiler(case, bounds):
  done = subprocess.run(
    [sys.executable, BENCHMARK, '--no_record', case],
    capture_output=True, text=True, check=False,
  )  # fmt: skip
  assert done.returncode == 0, done.stderr
  found = json.loads(done.stdout.splitlines()[-1])
  assert not found.get('host_waits')
  assert all(found[name] <= bound for name, bound in bounds.items()), found
