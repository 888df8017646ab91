"""Turns on JAX's compilation cache. `cache_reads` decides what a TPU may read."""

from collections.abc import Iterator
import contextlib
import pathlib

import jax
from jax.experimental.compilation_cache import compilation_cache

from diloco_jax.host import shared_cache


def _set(folder: str | None) -> None:
  jax.config.update('jax_compilation_cache_dir', folder)
  compilation_cache.reset_cache()


@contextlib.contextmanager
def using(folder: pathlib.Path | None) -> Iterator[None]:
  """Keeps compiled programs in a folder, if any, unless the user has a cache."""
  before = jax.config.values['jax_compilation_cache_dir']
  if before or folder is None:
    yield
    return
  if isinstance(folder, shared_cache.Folder):
    with shared_cache.using(folder):
      yield
    return
  _set(str(folder))
  try:
    yield
  finally:
    _set(before)
