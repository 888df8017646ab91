"""A process that was given accelerators uses them, and all of them."""

import logging
import os
import subprocess
import sys
from unittest import mock

import jax
import pytest

from diloco_jax import config as config_lib
from diloco_jax.errors import UserError
from diloco_jax.host import accelerators
from diloco_jax.roles import multihost
from diloco_jax.runtimes.processes import gpu_host
from diloco_jax.runtimes.processes import hosts
from diloco_jax.training import platforms

OLD, NEW = accelerators.MEMORY_VARIABLES


@pytest.fixture
def machine(monkeypatch):
  """Has the CUDA plugin, and returns a function that gives it GPUs."""
  monkeypatch.delenv('JAX_PLATFORMS')
  monkeypatch.setattr(accelerators, 'CUDA_PLUGINS', ('json',))
  return lambda count: monkeypatch.setenv(
    'CUDA_VISIBLE_DEVICES', ','.join(map(str, range(count)))
  )


def resolve(islands, runtime='processes'):
  config = config_lib.default_config()
  config.islands, config.launch.runtime = islands, runtime
  return config_lib.resolve(config)


def environment(gpus, islands, role='island', **more):
  order = hosts.Order(role, 0, 0, (), None, {}, **more)
  return gpu_host.GpuHost(
    tuple('01234567'[:gpus]), resolve(islands)
  ).environment(order)


@pytest.mark.integration
@pytest.mark.parametrize('runtime', ['processes', 'threads'])
def test_train_exits_with_2_if_its_gpus_do_not_start(tmp_path, runtime):
  script = (
    'import sys; from diloco_jax import main; '
    'from diloco_jax.host import accelerators; '
    "accelerators.CUDA_PLUGINS = ('json',); sys.exit(main.main(sys.argv))"
  )
  words = (
    '--config=tiny',
    f'--workdir={tmp_path}',
    f'--config.launch.runtime={runtime}',
  )
  given = {k: x for k, x in os.environ.items() if k != 'JAX_PLATFORMS'}
  done = subprocess.run(
    [sys.executable, '-c', script, 'train', *words],
    env=given | {'CUDA_VISIBLE_DEVICES': '90,91'},
    capture_output=True, text=True, check=False, timeout=300,
  )  # fmt: skip
  assert done.returncode == 2, done.stderr
  assert 'none that JAX can use' in done.stderr.splitlines()[-1]
  assert 'CPU device' not in done.stdout + done.stderr


def test_the_error_names_what_the_plugin_logged(monkeypatch):
  def backend():
    error = RuntimeError('the driver is too old')
    logging.getLogger('jax._src.xla_bridge').error('plugin', exc_info=error)
    return 'cpu'

  monkeypatch.setattr(accelerators, 'expected_platform', lambda _: 'GPU')
  monkeypatch.setattr(jax, 'default_backend', backend)
  with pytest.raises(UserError, match='the driver is too old') as caught:
    platforms.require()
  assert 'compute capability below 7.5' in str(caught.value)


def test_what_a_process_is_expected_to_use(machine, monkeypatch, tmp_path):
  machine(1)
  for given, wanted in (
    ('', 'GPU'),
    ('cpu', ''),
    ('cuda,cpu', 'GPU'),
    ('tpu', 'TPU'),
  ):
    assert accelerators.expected_platform(given, tmp_path) == wanted
  for hidden in '', '-1', 'NoDevFiles':
    monkeypatch.setenv('CUDA_VISIBLE_DEVICES', hidden)
    assert not accelerators.expected_platform('', tmp_path)


@pytest.mark.parametrize('name', [OLD, NEW])
def test_the_users_memory_fraction_is_kept(
  machine, monkeypatch, name, tmp_path
):
  machine(1)
  assert environment(1, 2)[OLD] == '0.450'
  monkeypatch.setenv(name, '0.6')
  assert not {OLD, NEW} & environment(1, 2).keys()
  assert 'lets each take 60%' in ''.join(gpu_host.warnings(resolve(2)))
  # Ray passes its share as a default of the process.
  order = hosts.Order('island', 0, 0, (), tmp_path / 'log', {OLD: '0.1'})
  with mock.patch.object(subprocess, 'Popen') as start:
    hosts.start_here(order)
  assert {
    k: x for k, x in start.call_args.kwargs['env'].items() if k in (OLD, NEW)
  } == {name: '0.6'}
  monkeypatch.setenv(OLD if name == NEW else NEW, '0.3')
  with pytest.raises(UserError, match='one of these variables'):
    environment(1, 2)


def test_the_final_evaluator_gets_the_gpus_of_an_island(machine):
  assert environment(4, 2, 'evaluator') == {'JAX_PLATFORMS': 'cpu'}
  assert environment(4, 2, 'evaluator', on_island=True) == {
    'CUDA_VISIBLE_DEVICES': '0,1',
    'JAX_PLATFORMS': 'cuda,cpu',
  }


def test_idle_gpus_are_reported(machine, monkeypatch):
  machine(8)
  assert not list(gpu_host.warnings(resolve(4)))
  assert '3 of the 8 GPUs' in ''.join(gpu_host.warnings(resolve(5)))
  assert not list(gpu_host.warnings(resolve(9, 'threads')))
  monkeypatch.setattr(accelerators, 'CUDA_PLUGINS', ())
  assert 'install the extra `cuda`' in ''.join(gpu_host.warnings(resolve(4)))


@pytest.mark.parametrize(
  ('gpus', 'tasks', 'wanted'),
  [
    (8, '1(x2)', list(range(8))),
    (1, '8(x2)', [0]),
    (8, '8(x2)', None),
    (8, '2,2', 'error'),
  ],
)
def test_a_slurm_task_without_a_coordinator(
  machine, monkeypatch, gpus, tasks, wanted
):
  machine(gpus)
  monkeypatch.setenv('SLURM_STEP_TASKS_PER_NODE', tasks)
  with (
    mock.patch.object(jax.distributed, 'initialize') as initialize,
    pytest.raises(UserError) as caught,  # No other process appears.
  ):
    multihost.initialize(multihost.Seat(0, 2, ''))
  if wanted == 'error':
    assert 'one GPU per task' in str(caught.value)
  else:
    initialize.assert_called_once_with(local_device_ids=wanted)


@pytest.mark.parametrize(('given', 'taken'), [(None, '0.9'), ('0.5', '0.5')])
def test_a_gpu_starts_with_most_of_its_memory(monkeypatch, given, taken):
  name, seen = 'XLA_PYTHON_CLIENT_MEM_FRACTION', []
  monkeypatch.setattr(os, 'environ', {name: given} if given else {})
  monkeypatch.setattr(
    accelerators, 'expected_platform', lambda _: accelerators.GPU
  )
  monkeypatch.setattr(
    jax, 'default_backend', lambda: seen.append(os.environ[name])
  )
  platforms.require()
  assert (seen, os.environ.get(name)) == ([taken], given)


@pytest.mark.parametrize(
  ('named', 'advice'),
  [('cpu', ''), ('tpu,cpu', ''), ('tpu', 'JAX_PLATFORMS=tpu,cpu')],
)
def test_a_harmful_backend_is_named(named, advice, capsys):
  with mock.patch.object(platforms, 'jax') as installed:
    installed.config.values = {'jax_platforms': named}
    platforms.check_backend.__wrapped__()
  said = capsys.readouterr().err
  assert advice in said
  assert bool(said) == bool(advice)
