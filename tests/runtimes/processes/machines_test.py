"""WSL, TPU VMs without their extra, containers and commands for the CPU."""

import os
import subprocess
import sys
from unittest import mock

import pytest

from diloco_jax import main
from diloco_jax.host import accelerators
from diloco_jax.host import cgroups
from diloco_jax.host import exiting
from diloco_jax.host import host_memory


def _write(root, files):
  for name, text in files.items():
    (root / name).parent.mkdir(parents=True, exist_ok=True)
    (root / name).write_text(text)
    (root / name).chmod(0o755)


@pytest.mark.parametrize(
  ('files', 'extra'),
  [
    ({'dev/dxg': '', 'nvidia-smi': '#!/bin/sh\necho "GPU 0: NVIDIA"'}, 'cuda'),
    ({'dev/dxg': '', 'nvidia-smi': '#!/bin/sh\nexit 1'}, ''),
    ({'dev/accel0': ''}, 'tpu'),
    ({'sys/bus/pci/drivers/vfio-pci/0/vendor': '0x1ae0\n'}, 'tpu'),
    (
      {'sys/bus/pci/drivers/vfio-pci/0/vendor': '0x8086\n', 'dev/vfio/0': ''},
      '',
    ),
  ],
)
def test_the_missing_extra_is_named(tmp_path, monkeypatch, files, extra):
  _write(tmp_path, files)
  monkeypatch.setattr(accelerators, '_uses', lambda *_: False)
  with mock.patch.dict(os.environ, {'PATH': str(tmp_path)}, clear=True):
    found = accelerators.missing_extras(tmp_path / 'dev')
    assert ''.join(x.split('`')[1] for x in found) == extra


@pytest.mark.parametrize(
  ('verb', 'given', 'used'),
  [
    ('syncer', '', 'cpu'),
    ('export', '', 'cpu'),
    ('syncer', 'cuda', 'cuda'),
    ('island', '', ''),
  ],
)
def test_only_commands_that_need_an_accelerator_take_one(
  monkeypatch, verb, given, used
):
  monkeypatch.setenv('JAX_PLATFORMS', given)
  monkeypatch.setattr(sys, 'argv', ['', verb])
  monkeypatch.setattr(exiting, 'run', lambda _: None)
  main.run()
  assert os.environ['JAX_PLATFORMS'] == used


@pytest.mark.parametrize(
  'files',
  [
    {
      'own': '0::/job/step\n',
      'job/step/memory.max': 'max',
      'job/memory.max': '1000',
      'job/memory.current': '900',
      'job/memory.stat': 'anon 400\ninactive_file 500\n',
      'job/cpu.max': '50000 100000',
      'cpu.max': 'max 100000',
    },
    {
      'own': '4:memory:/docker/x\n3:cpu,cpuacct:/docker/x\n',
      'memory/memory.limit_in_bytes': '1000',
      'memory/memory.usage_in_bytes': '900',
      'memory/memory.stat': 'total_active_file 500\n',
      'cpu,cpuacct/cpu.cfs_quota_us': '100000',
      'cpu,cpuacct/cpu.cfs_period_us': '100000',
    },
  ],
)
def test_nested_limits_and_their_usage_count(tmp_path, monkeypatch, files):
  _write(tmp_path, files)
  monkeypatch.setattr(cgroups, '_ROOT', tmp_path)
  monkeypatch.setattr(cgroups, '_MEMBERSHIP', tmp_path / 'own')
  assert (host_memory.available_bytes(), cgroups.cores()) == (600, 1)


def test_a_logged_warning_has_no_prefix_of_the_logging_module():
  code = (
    'import logging; from diloco_jax import main;'
    ' main.main = lambda: logging.warning("warning: refused") or 0; main.run()'
  )
  done = subprocess.run(
    [sys.executable, '-c', code], capture_output=True, text=True, check=True
  )
  assert done.stderr == 'warning: refused\n'
