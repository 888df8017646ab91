"""Reading JAX's compilation cache logs no false error."""

import jax
import numpy as np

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
