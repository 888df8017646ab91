"""Checkpoints of one participant: committed by a rename, verified by digests.

A checkpoint is an Orbax checkpoint of arrays by group and name, and a manifest
that says whose it is. The manifest holds a digest of itself and of every chunk,
so that a host can verify the shards that it reads without reading the others.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
import contextlib
import hashlib
import json
import os
import pathlib
import shutil
from typing import Any

import jax
import numpy as np

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import deferred
from diloco_jax.host.fs import folders
from diloco_jax.migrations.checkpoints import FirstFormat
from diloco_jax.storage import arrays as arrays_lib
from diloco_jax.storage.arrays import Digests
from diloco_jax.storage.arrays import StoredArray

Arrays = Mapping[str, Mapping[str, Any]]  # group -> name -> array
FORMAT = 2
PACKED_FORMAT = 3  # Like format 2, with all arrays in one OCDBT database.
_ARRAYS, _MANIFEST = 'arrays', pathlib.Path('manifest', 'metadata')
_UNFINISHED = '.orbax-checkpoint-tmp'


class Stored:
  """A checkpoint on disk, whose arrays are read and verified on demand."""

  def __init__(self, path: pathlib.Path):
    """Reads the manifest. Raises ValueError if it is missing or altered."""
    try:
      manifest = json.loads((path / _MANIFEST).read_text(encoding='utf-8'))
    except (OSError, ValueError) as e:
      raise ValueError(f'its manifest cannot be read: {_in_short(e)}') from e
    digest = manifest.pop('digest', '') if isinstance(manifest, dict) else ''
    if not digest or _digest(manifest) != digest:
      raise ValueError('its manifest was altered')
    if manifest.get('format', 1) > PACKED_FORMAT:
      raise UserError(
        [
          Problem(
            str(path),
            f'a checkpoint in format {manifest["format"]}',
            f'format {PACKED_FORMAT} or older',
            'upgrade diloco_jax',
          )
        ]
      )
    self.path = path
    self.number: int = manifest['number']
    self.owner: dict[str, str] = manifest['owner']
    self.document: dict[str, Any] = manifest['document']
    self._manifest = manifest
    self._folder = arrays_lib.Folder(
      path / _ARRAYS, packed=manifest.get('format') != FORMAT
    )
    self._first_format = None
    if 'format' not in manifest:
      self._first_format = FirstFormat(self._folder, manifest)

  @property
  def groups(self) -> list[str]:
    if self._first_format:
      return self._first_format.groups
    return list(self._manifest['arrays'])

  def open(self, group: str) -> dict[str, StoredArray]:
    """Returns the arrays of a group by name. Raises ValueError."""
    if group not in self.groups:
      raise ValueError(f'it has no {group!r}')
    if self._first_format:
      return self._first_format.open(group)
    members = {}
    for name, entry in self._manifest['arrays'][group].items():
      x = members[name] = self._folder.open(entry['key'], entry['digests'])
      if [list(x.shape), x.dtype.name] != [entry['shape'], entry['dtype']]:
        raise ValueError(f'the shape or dtype of {x.key!r} was altered')
    return members


class Draft:
  """The arrays of a checkpoint that is about to be written.

  It drops each array once that is written.

  Attributes:
    entries: What the manifest says of each array, by group and name.
    sources: The arrays that are still to be written, by key.
    finite: The keys of the arrays that must be finite.
  """

  def __init__(self, arrays: Arrays, finite: Collection[str] = ()):
    """Takes arrays by group and name, and the groups that must be finite."""
    self.entries: dict[str, dict[str, dict[str, Any]]] = {}
    self.sources: dict[str, arrays_lib.Source] = {}
    self.finite: list[str] = []
    self._chunks: dict[str, int] = {}
    for group, members in arrays.items():
      self.entries[group] = {}
      for name, value in members.items():
        is_source = isinstance(value, jax.Array | arrays_lib.Lazy)
        x = value if is_source else np.asarray(value)
        key = arrays_lib.safe_key(len(self.sources), f'{group}/{name}')
        self.sources[key] = x
        self._chunks[key] = arrays_lib.count_chunks(x)
        self.entries[group][name] = {
          'key': key,
          'shape': list(x.shape),
          'dtype': x.dtype.name,
        }
        if group in finite:
          self.finite.append(key)

  def cancel(self) -> None:
    """Drops the arrays that are not written yet; any thread may call it."""
    self.sources.clear()

  def write(self, folder: arrays_lib.Folder) -> list[dict[str, Digests]]:
    """Writes the shards of this process, where it is the only one."""
    return [folder.write(self.sources, self.finite)]

  def complete(self, written: Sequence[Mapping[str, Digests]]) -> None:
    """Enters the digests of all hosts. Raises CancelledError if any lack."""
    for members in self.entries.values():
      for entry in members.values():
        entry['digests'] = {}
        for of_host in written:
          entry['digests'] |= of_host.get(entry['key'], {})
        if len(entry['digests']) != self._chunks[entry['key']]:
          raise CancelledError(f'{entry["key"]} was not written')


class CancelledError(Exception):
  """A checkpoint was given up before all its arrays were written."""


class Checkpoints:
  """The checkpoints of one participant, in a folder of its own.

  Used by one thread at a time.
  """

  def __init__(
    self,
    folder: pathlib.Path,
    *,
    owner: Mapping[str, str],
    keep: int,
    on_skip: Callable[[int, str], None],
    packed: bool = False,
  ):
    """Opens or makes the folder; leftovers of cut saves are removed.

    Args:
      folder: of this participant alone.
      owner: run, participant, layout: what a checkpoint must be of.
      keep: the newest so many stay.
      on_skip: told number and reason of a checkpoint that cannot be used, or
        could not be written.
      packed: Whether the arrays share a few large files. Only one process can then
        write them.

    Raises:
      UserError: the folder is a file or cannot be written to.
    """
    self.folder = folder.absolute()
    self._owner = dict(owner)
    self._keep = keep
    self._packed = packed
    self._last = 0  # The number of the last checkpoint that was written here.
    self._on_skip = on_skip
    check_folder(self.folder)
    for path in self.folder.iterdir():
      if _UNFINISHED in path.name:
        shutil.rmtree(path, ignore_errors=True)

  @property
  def numbers(self) -> list[int]:
    """Of the committed checkpoints, oldest first."""
    if not self.folder.is_dir():
      return []
    names = [x.name for x in self.folder.iterdir() if x.is_dir()]
    return sorted(int(x) for x in names if x.isascii() and x.isdigit())

  def _all_numbers(self) -> list[int]:
    """Like `numbers`, including the checkpoints that only a bucket still has."""
    names = (
      x for x in deferred.names(self.folder) if x.isascii() and x.isdigit()
    )
    return sorted(int(x) for x in names if not (self.folder / x).is_file())

  def save(self, arrays: Arrays, document: Mapping[str, Any]) -> int:
    """Write one more and remove those that are too many; returns its number.

    Raises:
      Exception: it is not there (disk full, ...); the earlier ones are.
    """
    draft = Draft(arrays)
    if self._packed:
      return self.commit(draft, document, lambda x: [x.pack(draft.sources)])
    return self.commit(draft, document, draft.write)

  def commit(
    self,
    draft: Draft,
    document: Mapping[str, Any],
    write: Callable[[arrays_lib.Folder], Sequence[Mapping[str, Digests]]],
    at_least: int = 1,
  ) -> int:
    """Like `save`, for arrays that several hosts may write together.

    Args:
      draft: The arrays.
      document: JSON values that are stored with them.
      write: Has every host write its shards, and returns their digests.
      at_least: The lowest number that the checkpoint may get.
    """
    number = max(at_least, max([self._last, *self._all_numbers()]) + 1)
    unfinished = self.folder / f'{number}{_UNFINISHED}'
    try:
      shutil.rmtree(unfinished, ignore_errors=True)
      (unfinished / _ARRAYS).mkdir(parents=True)
      folder = arrays_lib.Folder(unfinished / _ARRAYS, packed=self._packed)
      if not self._packed:
        folder.create(dict(draft.sources))
      draft.complete(write(folder))
      keys = [x['key'] for y in draft.entries.values() for x in y.values()]
      folder.describe(dict.fromkeys(keys, 0))
      folders.sync(folder.path)
      manifest = {
        'format': PACKED_FORMAT if self._packed else FORMAT,
        'owner': self._owner,
        'number': number,
        'document': dict(document),
        'arrays': draft.entries,
      }
      path = unfinished / _MANIFEST
      path.parent.mkdir()
      text = json.dumps({**manifest, 'digest': _digest(manifest)})
      path.write_text(text, encoding='utf-8')
      folders.sync(path.parent)
      folders.replace(unfinished, self.folder / str(number))
    except Exception as e:
      shutil.rmtree(unfinished, ignore_errors=True)
      if not isinstance(e, CancelledError | arrays_lib.NotFiniteError):
        self._on_skip(number, f'it could not be written: {_in_short(e)}')
      raise
    self._last = number
    for old in self._all_numbers()[: -self._keep]:
      deferred.delete(self.folder / str(old))
    return number

  def usable[T](self, read: Callable[[Stored], T]) -> Iterator[T]:
    """Yields `read` of each checkpoint, newest first.

    A checkpoint for which `read` raises ValueError is reported and skipped.

    Raises:
      UserError: A checkpoint belongs to another run, island or layout.
    """
    for number in reversed(self.numbers):
      try:
        yield read(self._stored(number))
      except ValueError as e:
        self._on_skip(number, str(e))

  def manifests(self) -> list[Stored]:
    """Returns the checkpoints whose manifest is intact; it reports nothing.

    Raises:
      UserError: A checkpoint belongs to another run, island or layout.
    """
    found = []
    for number in self.numbers:
      with contextlib.suppress(ValueError):
        found.append(self._stored(number))
    return found

  def _stored(self, number: int) -> Stored:
    stored = Stored(self.folder / str(number))
    for key, mine in self._owner.items():
      if stored.owner.get(key) != mine:
        fix = 'name another folder, or move the checkpoint away'
        if key == 'run':  # It is derived from the token.
          fix = f"restore the run's file token if it is damaged, or {fix}"
        raise UserError(
          [
            Problem(
              f'{self.folder}/{number}',
              f'a checkpoint of {key} {stored.owner.get(key)!r}',
              f'{key} {mine!r}',
              fix,
            )
          ]
        )
    return stored


def _in_short(error: Exception) -> str:
  first = str(error).partition('\n')[0]
  return f'{type(error).__name__}: {first[:200]}'


def _digest(manifest: Mapping[str, Any]) -> str:
  text = json.dumps(manifest, sort_keys=True)
  return hashlib.sha256(text.encode()).hexdigest()


def check_folder(folder: pathlib.Path) -> None:
  """Raises UserError where no checkpoint can be written."""
  try:
    folder.mkdir(parents=True, exist_ok=True)
    probe = folder / f'.probe.{os.getpid()}'
    probe.touch()
    with contextlib.suppress(FileNotFoundError):
      probe.unlink()
  except OSError as e:
    problem = Problem(
      f'checkpoints at {folder}',
      e.strerror or str(e),
      'a folder that can be written to',
      'give another --workdir, or mend its permissions',
    )
    raise UserError([problem]) from None
