"""More islands or jobs use all devices, and compile nothing more."""

import os

import jax
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax.config.builtin import tiny
from diloco_jax.host import accelerators
from diloco_jax.runs import assembly
from diloco_jax.sweeps import running

pytestmark = pytest.mark.integration


def test_islands_are_dealt_out_over_the_devices(monkeypatch):
  monkeypatch.setattr(jax, 'local_devices', lambda: list('abc'))
  assert assembly.device_parts(7) == [[x] for x in 'abcabca']


@pytest.mark.parametrize(
  ('gpus', 'expected'), [('47', {'4', '7'}), ('0123', {'0,1', '2,3'})]
)
def test_each_job_of_a_sweep_has_its_own_gpus(monkeypatch, gpus, expected):
  monkeypatch.setattr(accelerators, 'gpus', lambda: tuple(gpus))
  seen = running.attempts(os.getenv, ['CUDA_VISIBLE_DEVICES'] * 2, jobs=2)
  assert {x for _, x, _ in seen} == expected


def test_virtual_time_compiles_nothing_per_island(caplog):
  def compilations(islands):
    config = tiny.get_config()
    config.islands, config.steps = islands, 12
    task = assembly.make_task(config_lib.resolve(config))
    caplog.clear()
    with jax.log_compiles():
      diloco_jax.run(task, config, 'virtual')
    return sum(x.startswith('Compiling') for x in caplog.messages)

  # This fills the caches that outlive a run. With fewer islands, some variants of
  # the rebase would not occur.
  compilations(8)
  # A few programs depend on the number of islands, but none on an island.
  assert 0 < compilations(32) <= compilations(16) < 8
