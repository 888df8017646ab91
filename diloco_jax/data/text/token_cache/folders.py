"""Where token caches are kept, and how processes take turns to write one."""

from collections.abc import Callable, Iterator
import contextlib
import os
import pathlib
import tempfile
import time

from absl import logging

from diloco_jax.data.options import DataOptions
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import disk
from diloco_jax.host.fs import locations
from diloco_jax.host.fs import user_folders

LOCK = '.lock'
_POLL_S = 0.2


def preferred(options: DataOptions) -> pathlib.Path:
  """Returns the root of the cache, whether or not it can be written."""
  if locations.is_url(options.cache_dir):
    problem = Problem(
      f'data.cache_dir={options.cache_dir}',
      'a URL',
      'a local folder',
      'to keep tokens in a bucket, upload the output of `tokenize`',
    )
    raise UserError([problem])
  if options.cache_dir:
    return pathlib.Path(options.cache_dir).expanduser().absolute()
  return user_folders.cache().absolute()


def cache_folder(options: DataOptions) -> pathlib.Path:
  """Returns a writable root of the cache.

  If the default folder cannot be written, a private temporary folder is used.

  Raises:
    UserError: If `data.cache_dir` cannot be written.
  """
  folder = preferred(options)
  try:
    folder.mkdir(parents=True, exist_ok=True)
    tempfile.TemporaryFile(dir=folder).close()
  except OSError as e:
    spare = pathlib.Path(tempfile.gettempdir(), f'diloco_jax-{os.getuid()}')
    with contextlib.suppress(OSError):
      if not options.cache_dir:
        spare.mkdir(mode=0o700, exist_ok=True)
        if spare.lstat().st_uid == os.getuid():
          logging.warning('Cannot write %s; using %s instead.', folder, spare)
          return spare
    raise unwritable(folder, e) from e
  return folder


def unwritable(folder: pathlib.Path | str, error: Exception) -> UserError:
  """Returns the error for a full or read-only destination."""
  problem = Problem(
    str(folder),
    f'an error while writing tokens ({error})',
    'a writable folder with enough free space',
    'free some space and start again, or choose another data.cache_dir or --out',
  )
  return UserError([problem])


@contextlib.contextmanager
def locked(folder: pathlib.Path, waiting: Callable[[], None]) -> Iterator[None]:
  """Holds a folder's lock, which the system frees if this process dies."""
  folder.mkdir(parents=True, exist_ok=True)
  with open(folder / LOCK, 'a') as file:
    while not disk.lock(file.fileno(), wait=False):
      waiting()
      time.sleep(_POLL_S)
    try:
      yield
    finally:
      disk.unlock(file.fileno())
