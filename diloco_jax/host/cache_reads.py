"""Decides which programs are read from JAX's compilation cache.

A TPU is reported to halt on a cached program for chips without chip 0
(jax-ml/jax#38004), so those programs are compiled, and kept in memory during a sweep.
"""

from collections.abc import Iterable, Iterator
import contextlib
import functools
from typing import Protocol

import jax

from diloco_jax.host import private_jax

_KEPT_MAX = 256
_kept: list[dict[str, object]] = []  # Sweeps may overlap, and each adds one.


class _Program(Protocol):
  def local_devices(self) -> Iterable[jax.Device]: ...


def _on(key: str, devices: Iterable[jax.Device]) -> str:
  """Adds the devices to a key, because JAX leaves them out on some platforms."""
  return f'{key} {[x.id for x in devices]}'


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
def install() -> None:
  """Wraps JAX's reading of the cache."""
  cache = vars(private_jax.compilation_cache())
  read, write = (
    cache['get_executable_and_time'],
    cache['put_executable_and_time'],
  )

  def read_safely(
    key: str,
    options: object,
    backend: object,
    devices: Iterable[jax.Device],
    *callbacks: object,
  ) -> object:
    if jax.default_backend() == 'tpu' and all(x.id for x in devices):
      return _recall(_on(key, devices))
    return read(key, options, backend, devices, *callbacks)

  def write_and_keep(
    key: str, name: str, program: _Program, *rest: object
  ) -> None:
    for kept in _kept:
      if (own := _on(key, program.local_devices())) in kept:
        kept[own] = program
    write(key, name, program, *rest)

  cache['get_executable_and_time'] = read_safely
  cache['put_executable_and_time'] = write_and_keep
