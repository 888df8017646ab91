"""Decides which programs are read from JAX's compilation cache, and reads quietly.

A TPU is reported to halt on a cached program for chips without chip 0
(jax-ml/jax#38004), so those programs are compiled, and kept in memory during a sweep.

JAX 0.10.0 and 0.10.1 report false errors. On a CPU with AVX-512, XLA takes two tuning
options for instructions that the machine lacks. It logs two long errors for every
cached program, and then runs it correctly (jax-ml/jax#38445). JAX also warns when it
finds a cached program for devices that are only described, as in `plan`.
"""

from collections.abc import Iterable, Iterator
import contextlib
import functools
import importlib
import os
import threading
from typing import Protocol

import jax

from diloco_jax.host import private_jax

_VERSIONS = ('0.10.0', '0.10.1')
_FATAL = 3
_KEPT_MAX = 256
_kept: list[dict[str, object]] = []  # Sweeps may overlap, and each adds one.
_lock = threading.Lock()  # The log level belongs to the whole process.


class _Backend(Protocol):
  platform: str
  runtime_type: str


@contextlib.contextmanager
def _without_error_logs() -> Iterator[None]:
  set_level = importlib.import_module('jaxlib.utils').absl_set_min_log_level
  level = os.environ.get('TF_CPP_MIN_LOG_LEVEL', '')
  # A user who has asked for more logs gets them all.
  is_chosen = jax.config.values['jax_logging_level'] not in (None, 'NOTSET')
  if is_chosen or level not in ('1', '2'):
    yield
    return
  with _lock:
    set_level(_FATAL)
    try:
      yield
    finally:
      set_level(int(level))


@contextlib.contextmanager
def keeping_unreadable() -> Iterator[None]:
  """Keeps the programs that must not be read from the disk, until the block ends."""
  _kept.append({})
  try:
    yield
  finally:
    _kept.pop()


def _recall(key: str) -> tuple[object, int | None]:
  """Returns a kept program and a compile time, or notes that it is to be kept."""
  program = None
  for kept in _kept[:1]:
    program = kept[key] = kept.pop(key, None)  # It is now the newest.
    if len(kept) > _KEPT_MAX:
      del kept[next(iter(kept))]
  return program, None if program is None else 0


@functools.cache
def silence_false_errors() -> None:
  """Wraps JAX's reading of the cache."""
  cache = vars(private_jax.compilation_cache())
  read, write = (
    cache['get_executable_and_time'],
    cache['put_executable_and_time'],
  )
  is_noisy = jax.__version__ in _VERSIONS

  def read_safely(
    key: str,
    options: object,
    backend: _Backend,
    devices: Iterable[jax.Device],
    *callbacks: object,  # Later versions of JAX pass these.
  ) -> object:
    if jax.default_backend() == 'tpu' and all(x.id for x in devices):
      return _recall(key)
    if is_noisy and backend.runtime_type == 'compile_only_runtime':
      return None, None
    if not is_noisy or backend.platform != 'cpu':
      return read(key, options, backend, devices, *callbacks)
    with _without_error_logs():
      return read(key, options, backend, devices, *callbacks)

  def write_and_keep(
    key: str, name: str, program: object, *rest: object
  ) -> None:
    for kept in _kept:
      if key in kept:
        kept[key] = program
    write(key, name, program, *rest)

  cache['get_executable_and_time'] = read_safely
  cache['put_executable_and_time'] = write_and_keep
