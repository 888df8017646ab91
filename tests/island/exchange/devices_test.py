"""An island encodes and adopts on its devices, and moves only the messages."""

import os
import pathlib
import subprocess

import jax
import numpy as np
import pytest

from diloco_jax import algorithm as A
from diloco_jax.algorithm import host_decoding
from diloco_jax.runtimes.processes import hosts
from tests import companions

pytestmark = pytest.mark.integration

COMPANION = pathlib.Path(__file__).with_name('devices_companion.py')


def start(devices, *args):
  flags = f'--xla_force_host_platform_device_count={devices}'
  return subprocess.Popen(
    companions.command(COMPANION, *args),
    env={
      **os.environ,
      'PYTHONPATH': str(companions.PROJECT.parent),
      'XLA_FLAGS': f'{os.environ.get("XLA_FLAGS", "")} {flags}',
    },
    stderr=subprocess.PIPE,
    text=True,
  )


def assert_succeed(*processes):
  try:
    errors = [x.communicate(timeout=300)[1] for x in processes]
  finally:
    for process in processes:
      process.kill()
  assert [x.returncode for x in processes] == [0] * len(processes), '\n'.join(
    errors
  )


@pytest.mark.parametrize('devices', [1, 4])
def test_in_one_process(devices):
  assert_succeed(start(devices))


@pytest.mark.slow
def test_in_two_processes():
  address = f'{hosts.LOOPBACK}:{hosts.free_port(hosts.LOOPBACK)}'
  assert_succeed(*(start(2, rank, address) for rank in range(2)))


@pytest.mark.parametrize('codec', ['int8', 'int4', 'int2', 'fp4_e3m0'])
def test_the_host_follows_an_anchor_bit_for_bit(codec):
  rng = np.random.default_rng(0)
  shapes = (), (0,), (3,), (5, 256), (257, 511), (2 * 256 * 256,)
  anchor, change = (
    {str(x): np.asarray(rng.normal(size=x), np.float32) for x in shapes}
    for _ in range(2)
  )
  step = jax.device_get(A.encode(change, codec))
  wanted = A.tree_digest(A.stepped(anchor, step))
  assert A.tree_digest(host_decoding.stepped(anchor, step)) == wanted
