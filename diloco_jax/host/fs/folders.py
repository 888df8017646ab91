"""Commits and replaces directories so that a crash never leaves half of one."""

import ctypes
import os
import pathlib
import shutil
import sys

from diloco_jax.host.fs import disk

_AT_FDCWD = -100
_RENAME_EXCHANGE = 2
_COUNT = '.files'  # The number of files with which a directory was committed.


def sync(folder: pathlib.Path) -> None:
  """Flushes a directory and the files directly in it to the disk."""
  for path in folder.iterdir():
    if path.is_file():
      disk.sync(path)
  disk.sync(folder)


def _previous(folder: pathlib.Path) -> pathlib.Path:
  return folder.with_name(folder.name + '.previous')


def _exchange(one: pathlib.Path, other: pathlib.Path) -> bool:
  """Swaps two directories atomically; returns whether the system can."""
  if sys.platform != 'linux':
    return False
  rename = getattr(ctypes.CDLL(None), 'renameat2', None)
  return rename is not None and not rename(
    _AT_FDCWD, bytes(one), _AT_FDCWD, bytes(other), _RENAME_EXCHANGE
  )


def _files_in(folder: pathlib.Path) -> int:
  return sum(len(set(names) - {_COUNT}) for _, _, names in os.walk(folder))


def count_files(folder: pathlib.Path) -> None:
  """Records that a directory is complete as it is."""
  disk.write_atomic(folder / _COUNT, str(_files_in(folder)))


def is_complete(folder: pathlib.Path) -> bool | None:
  """Returns whether a directory has all its files, or None if that is unknown."""
  try:
    return int((folder / _COUNT).read_bytes()) <= _files_in(folder)
  except (OSError, ValueError):
    return None


def is_missing(path: pathlib.Path) -> bool:
  """Returns whether a path is absent, or a directory that has lost files."""
  return not path.exists() or is_complete(path) is False


def remove(path: pathlib.Path) -> None:
  """Removes a file or as much as possible of a directory, if it exists."""
  if path.is_dir():
    shutil.rmtree(path, ignore_errors=True)
  else:
    path.unlink(missing_ok=True)


def replace(new: pathlib.Path, folder: pathlib.Path) -> None:
  """Renames `new` to `folder`, and only then removes what was there.

  Without an atomic exchange, a crash between two renames leaves the old
  directory under another name, where `locate` finds it.
  """
  count_files(new)
  previous = _previous(folder)
  if not folder.exists():
    new.rename(folder)
  elif not _exchange(new, folder):
    shutil.rmtree(previous, ignore_errors=True)
    folder.rename(previous)
    new.rename(folder)
  disk.sync(folder.parent)
  for old in (new, previous):
    shutil.rmtree(old, ignore_errors=True)


def locate(folder: pathlib.Path) -> pathlib.Path | None:
  """Returns where the contents of `folder` are, or None if there are none."""
  folder = folder.resolve()
  return next((x for x in (folder, _previous(folder)) if x.is_dir()), None)
