"""Freezes a consistent state of a run directory that is being written.

Hard links keep the files readable while the run replaces or deletes them, and
cost no space until it does. Files only grow or are replaced by a rename, and
the folders of `RunDir.is_sealed` appear by a rename and never change. A capture
is therefore a state that a crash could have left behind.
"""

from collections.abc import Iterator, Mapping
import os
import pathlib
import shutil
import stat
from typing import NamedTuple

from diloco_jax.bucket.manifest import Entry
from diloco_jax.host.fs import folders
from diloco_jax.run_dir import RunDir

_RELATIVE = RunDir()
_ATTEMPTS = 10
# These belong to one machine. Secrets are stored apart, and code not at all.
_LOCAL = frozenset(
  str(x)
  for x in (
    _RELATIVE.runtime, _RELATIVE.cache, _RELATIVE.status_address,
    _RELATIVE.token, _RELATIVE.private_key, _RELATIVE.code, _RELATIVE.modules,
  )
)  # fmt: skip


class Item(NamedTuple):
  """A file or a sealed folder, as it was at one moment."""

  is_folder: bool
  inode: int
  mtime_ns: int
  size: int

  def matches(self, entry: Entry | None) -> bool:
    """Returns whether `entry` holds this item."""
    return (
      entry is not None
      and (entry.is_folder, entry.mtime_ns) == (self.is_folder, self.mtime_ns)
      and (self.is_folder or entry.size == self.size)
    )


def is_copied(path: str) -> bool:
  """Returns whether a path of a run directory belongs in the store."""
  return path.partition('/')[0] not in _LOCAL and not any(
    x.startswith('.') or x.endswith(('.partial', '.orbax-checkpoint-tmp'))
    for x in path.split('/')
  )


def _item(path: pathlib.Path) -> Item:
  status = path.stat()
  is_folder = stat.S_ISDIR(status.st_mode)
  return Item(is_folder, status.st_ino, status.st_mtime_ns, status.st_size)


def _paths(root: pathlib.Path, folder: str = '') -> Iterator[str]:
  for child in list(os.scandir(root / folder)):
    path = f'{folder}{child.name}'
    if not is_copied(path) or not path.isprintable():
      continue
    if child.is_dir(follow_symlinks=False) and not RunDir.is_sealed(path):
      yield from _paths(root, f'{path}/')
    elif child.is_dir() or child.is_file():
      yield path


def scan(root: pathlib.Path) -> dict[str, Item]:
  """Returns what a run directory holds. Raises OSError if it changes."""
  return {path: _item(root / path) for path in _paths(root)}


def older_checkpoints(paths: Mapping[str, object]) -> set[str]:
  """Returns the checkpoints of which the same participant has a newer one."""
  found: dict[str, list[str]] = {}
  for path in filter(RunDir.is_checkpoint, paths):
    found.setdefault(path.rpartition('/')[0], []).append(path)
  return {
    path
    for own in found.values()
    for path in sorted(own, key=lambda x: (len(x), x))[:-1]
  }


class Capture(NamedTuple):
  """The state of a run directory, relative to what is uploaded already."""

  unchanged: dict[str, Entry]
  changed: dict[str, Item]  # Each is readable below the folder of the links.


def _link(source: str | pathlib.Path, target: str | pathlib.Path) -> None:
  try:
    os.link(source, target)
  except FileNotFoundError:
    raise
  except OSError:  # Not every file system has hard links.
    shutil.copy2(source, target)


def is_damaged(folder: pathlib.Path, uploaded: Entry | None) -> bool:
  """Returns whether a sealed folder that is not uploaded as it is has lost files.

  One that lacks its count may have been copied there, and replaces nothing.
  """
  is_complete = folders.is_complete(folder)
  return uploaded is not None if is_complete is None else not is_complete


def _attempt(
  root: pathlib.Path, links: pathlib.Path, uploaded: Mapping[str, Entry]
) -> Capture:
  shutil.rmtree(links, ignore_errors=True)
  first = scan(root)
  # This listing has whatever was written before the files of the first, such as
  # the sealed segments that an event log refers to.
  before = scan(root)
  older = older_checkpoints(before)
  found = Capture({}, {})
  # Event logs are measured last, so that they cover every checkpoint and model,
  # and that of the coordinating shard after those of the others.
  for path in sorted(before, key=lambda x: (not before[x].is_folder, x)):
    item = _item(root / path)
    if item.matches(uploaded.get(path)):
      found.unchanged[path] = uploaded[path]
    elif path not in older:  # A slow store skips checkpoints.
      (links / path).parent.mkdir(parents=True, exist_ok=True)
      if item.is_folder:
        shutil.copytree(root / path, links / path, copy_function=_link)
        if is_damaged(links / path, uploaded.get(path)):
          continue
      else:
        _link(root / path, links / path)
      found.changed[path] = item
  after = scan(root)
  # A checkpoint that is no longer the newest may be half deleted.
  is_torn = bool(found.changed.keys() & older_checkpoints(after))
  for path in before.keys() - older:
    inodes = {x[path].inode for x in (first, before, after) if path in x}
    is_torn |= path not in after or len(inodes) > 1
  if is_torn:
    raise FileNotFoundError(f'{root} changed while it was read')
  return found


def capture(
  root: pathlib.Path, links: pathlib.Path, uploaded: Mapping[str, Entry]
) -> Capture:
  """Links what has changed below `root` into `links`. Raises OSError."""
  for _ in range(_ATTEMPTS - 1):
    try:
      return _attempt(root, links, uploaded)
    except (FileNotFoundError, shutil.Error):
      continue
  return _attempt(root, links, uploaded)
