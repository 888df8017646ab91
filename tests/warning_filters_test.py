"""An incomplete entry of JAX's compilation cache does not fail a test."""

import warnings

import jax
from jax.experimental.compilation_cache import compilation_cache
import pytest


def compile_and_run():
  return jax.jit(lambda x: 2 * x)(21)


@pytest.fixture
def entry(tmp_path):
  """Yields the file of `compile_and_run` in a cache that no other test uses."""
  shared = jax.config.jax_compilation_cache_dir
  compilation_cache.set_cache_dir(str(tmp_path))
  compilation_cache.reset_cache()
  try:
    compile_and_run()
    yield next(tmp_path.glob('jit__lambda*'))
  finally:
    compilation_cache.set_cache_dir(shared)
    compilation_cache.reset_cache()


@pytest.mark.parametrize('written', [0, 0.5])
def test_an_incomplete_entry_is_reported_and_compiled_again(entry, written):
  content = entry.read_bytes()
  entry.write_bytes(content[: int(written * len(content))])
  # Unlike `pytest.warns`, this keeps the project's filters.
  with warnings.catch_warnings(record=True) as caught:
    assert compile_and_run() == 42
  assert any('compilation cache entry' in str(x.message) for x in caught)


def test_an_unreadable_entry_is_an_error(entry):
  entry.unlink()
  entry.mkdir()
  with pytest.raises(UserWarning, match='IsADirectoryError'):
    compile_and_run()
