"""Programs that must not come from the disk cache are kept in memory."""

import os
import subprocess
import sys

import jax
import numpy as np
import pytest

from diloco_jax.host import cache_reads
from diloco_jax.host import xla  # noqa: F401  It wraps the reading.


def test_a_cached_program_is_loaded_in_silence(capfd):
  events = []
  jax.monitoring.register_event_listener(
    listener := lambda x, **_: events.append(x)
  )
  try:
    for _ in range(2):
      assert jax.jit(lambda x: 38445 * x)(np.float32(2)) == 76890
  finally:
    jax.monitoring.unregister_event_listener(listener)
  assert '/jax/compilation_cache/cache_hits' in events
  assert 'SIGILL' not in capfd.readouterr().err


def test_a_sweep_keeps_the_newest_unreadable_programs(monkeypatch):
  monkeypatch.setattr(cache_reads, '_KEPT_MAX', 2)
  with cache_reads.keeping_unreadable():
    (kept,) = cache_reads._kept
    for key in 'aba':
      cache_reads._recall(key)
      kept[key] = key.upper()
    assert cache_reads._recall('c') == (None, None)
    assert cache_reads._recall('a') == ('A', 0)
    assert 'b' not in kept
  assert cache_reads._recall('a') == (None, None)


ON_FOUR_CHIPS = """
import sys
import jax
from diloco_jax.host import cache_reads, xla
jax.config.update('jax_compilation_cache_dir', sys.argv[1])
jax.config.update('jax_persistent_cache_min_compile_time_secs', 0)
jax.default_backend = lambda: 'tpu'
with cache_reads.keeping_unreadable():
  for device in 2 * jax.devices()[1:]:
    y = jax.jit(lambda x: 3 * x)(jax.device_put(2, device))
    assert int(y) == 6 and y.device == device
  assert sum(x is not None for x in cache_reads._kept[0].values()) == 3
"""


@pytest.mark.integration
def test_each_chip_gets_its_own_kept_program(tmp_path):
  subprocess.run(
    [sys.executable, '-c', ON_FOUR_CHIPS, tmp_path],
    env=os.environ | {'JAX_NUM_CPU_DEVICES': '4'},
    check=True,
  )
