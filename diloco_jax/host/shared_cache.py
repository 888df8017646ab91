"""The compilation cache that all runs in virtual time and all sweeps of a user share.

JAX computes the keys and serializes the programs, but this module stores them. JAX's
own store writes in place, never replaces a damaged entry, and scans its folder under
a lock for every write if it has a bound. JAX's settings stay as they are, so a cache
of the user's takes over as soon as it is set.
"""

from collections.abc import Callable, Iterator
import contextlib
import functools
import hashlib
import os
import pathlib
import re
from typing import Protocol

import jax

from diloco_jax.host import private_jax
from diloco_jax.host import xla
from diloco_jax.host.fs import disk
from diloco_jax.host.fs import user_folders

_BYTES_MAX = 2**30
_ENTRIES_MAX = 2**14
_PROGRAM_BYTES_MAX = 2**27  # A larger one has a data set among its constants.
_PROCESSOR = re.compile(
  r'^(?:model|flags|Features|CPU part|isa|cpu\s*:).*', re.M
)


class Folder(pathlib.PosixPath):
  """The shared cache's folder, as opposed to one that JAX itself manages."""


class _Program(Protocol):
  def serialize(self) -> bytes: ...


def _is_wanted() -> bool:
  settings = jax.config.values
  return (
    settings['jax_enable_compilation_cache']
    and settings['jax_compilation_cache_dir'] is None
    and settings['jax_compilation_cache_max_size'] != 0
    # XLA dumps only the programs that it compiles.
    and '--xla_dump' not in os.environ.get('XLA_FLAGS', '')
  )


def _is_private(status: os.stat_result) -> bool:
  return status.st_uid == os.getuid() and not status.st_mode & 0o022


@functools.cache
def _machine() -> str:
  """Describes the processor, for whose features and cores XLA compiles."""
  host, lines = os.uname(), []
  with contextlib.suppress(OSError):
    lines = _PROCESSOR.findall(
      pathlib.Path('/proc/cpuinfo').read_text('latin-1')
    )
  cores = len(getattr(os, 'sched_getaffinity', lambda _: ())(0))
  return repr((host.machine, sorted(set(lines)) or host.nodename, cores))


class _Store:
  """Keeps each program in a file that begins with a digest of its name and content."""

  def __init__(self, folder: pathlib.Path):
    self._folder = folder
    self._room = (
      0  # The bytes that this process may write before it trims again.
    )

  def _path(self, key: str) -> pathlib.Path:
    name = hashlib.sha256(f'{_machine()} {key}'.encode()).hexdigest()
    return self._folder / f'{name}.program'

  def get(self, key: str) -> bytes | None:
    path = self._path(key)
    with contextlib.suppress(OSError), path.open('rb') as file:
      digest, value = file.read(32), file.read()
      is_intact = digest == hashlib.sha256(path.name.encode() + value).digest()
      if is_intact and _is_private(os.fstat(file.fileno())):
        os.utime(path)
        return value
    return None

  def put(self, key: str, value: bytes) -> None:
    path = self._path(key)
    self._folder.mkdir(0o700, exist_ok=True)  # The user may have deleted it.
    with disk.replacing(path) as file:
      os.fchmod(file.fileno(), 0o600)
      file.write(hashlib.sha256(path.name.encode() + value).digest() + value)
    self._room -= max(len(value), _BYTES_MAX // _ENTRIES_MAX)
    if self._room < 0:
      self._trim()

  def _trim(self) -> None:
    """Deletes the programs that have been used least recently."""
    room = jax.config.values['jax_compilation_cache_max_size']
    room = _BYTES_MAX if room < 0 else room
    self._room, found = room // 16, []
    for path in self._folder.glob('*.program*'):  # Partial files count too.
      with contextlib.suppress(OSError):  # Another process may have deleted it.
        status = path.stat()
        found.append((status.st_mtime_ns, status.st_size, path))
    for count, (_, size, path) in enumerate(sorted(found, reverse=True), 1):
      room -= size
      if room < 0 or count > _ENTRIES_MAX:
        path.unlink(missing_ok=True)


_store_in = functools.cache(_Store)
_stores: list[_Store] = []  # Calls in threads may overlap, and each adds one.


def _current() -> _Store | None:
  return next(iter(_stores), None) if _is_wanted() else None


@functools.cache
def _install() -> None:
  """Makes JAX use the current store, if any, and compile whenever that fails."""
  cache = vars(private_jax.compilation_cache())
  find, put = cache['_get_cache'], cache['put_executable_and_time']

  def put_if_small(
    key: str, name: str, program: _Program, *rest: object
  ) -> None:
    if not _current() or len(program.serialize()) <= _PROGRAM_BYTES_MAX:
      put(key, name, program, *rest)

  def quietly(function: Callable[..., object], *arguments: object) -> object:
    if not _current():
      return function(*arguments)
    with contextlib.suppress(Exception):
      return function(*arguments)
    return None, None

  cache.update(
    _get_cache=lambda backend: _current() or find(backend),
    get_executable_and_time=functools.partial(
      quietly, cache['get_executable_and_time']
    ),
    put_executable_and_time=functools.partial(quietly, put_if_small),
  )


def folder() -> Folder | None:
  """Returns the cache's folder, unless it is unwanted, unwritable or not private."""
  with contextlib.suppress(OSError, RuntimeError):  # A user may have no home.
    if _is_wanted():
      path = user_folders.cache() / 'compiled'
      path.mkdir(0o700, parents=True, exist_ok=True)
      if _is_private(path.stat()) and os.access(path, os.W_OK):
        return Folder(path)
  return None


@contextlib.contextmanager
def using(path: Folder) -> Iterator[None]:
  """Keeps all compiled programs in the shared cache."""
  _install()
  _stores.append(store := _store_in(path))
  # JAX keeps these only beside a cache that it manages itself.
  xla.autotuning_folders.append(autotuning := str(path / 'autotuning'))
  try:
    with xla.caching_small_programs():
      yield
  finally:
    _stores.remove(store)
    xla.autotuning_folders.remove(autotuning)
