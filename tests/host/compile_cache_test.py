"""The package's compilation cache is temporary, and safe for TPUs."""

import types

import jax

from diloco_jax.host import cache_reads
from diloco_jax.host import compile_cache
from diloco_jax.host import private_jax


def test_a_users_cache_is_kept_and_ours_is_turned_off_again(tmp_path):
  own = jax.config.jax_compilation_cache_dir
  with compile_cache.using(tmp_path):
    assert jax.config.jax_compilation_cache_dir == own
  compile_cache._set(None)
  try:
    with compile_cache.using(tmp_path):
      assert jax.config.jax_compilation_cache_dir == str(tmp_path)
    assert jax.config.jax_compilation_cache_dir is None
  finally:
    compile_cache._set(own)


def test_a_tpu_reads_only_programs_that_include_chip_0(monkeypatch):
  module = private_jax.compilation_cache()
  monkeypatch.setattr(module, 'get_executable_and_time', lambda *_: ('hit', 1))
  cache_reads.install.__wrapped__()

  def read(platform, *ids):
    monkeypatch.setattr(jax, 'default_backend', lambda: platform)
    backend = types.SimpleNamespace(platform=platform, runtime_type='pjrt')
    devices = [types.SimpleNamespace(id=x) for x in ids]
    return module.get_executable_and_time('key', None, backend, devices)[0]

  assert read('tpu', 0, 1) == read('gpu', 2, 3) == 'hit'
  assert read('tpu', 2, 3) is None


def test_further_arguments_reach_jax(monkeypatch):
  module = private_jax.compilation_cache()
  monkeypatch.setattr(module, 'get_executable_and_time', lambda *x: x[4:])
  cache_reads.install.__wrapped__()
  backend = types.SimpleNamespace(platform='cpu', runtime_type='pjrt')
  found = module.get_executable_and_time('key', None, backend, [], 'callbacks')
  assert found == ('callbacks',)
