"""Appends tokens to shard files, with checkpoints to resume from.

A checkpoint also serves after a bad input has been repaired or removed, if the
inputs that it has read are unchanged. `prefixes[n]` identifies the settings and
the first n inputs.
"""

from collections.abc import Sequence
import contextlib
import dataclasses
import json
import os
import pathlib
import re
import time

import numpy as np

from diloco_jax.data.text.inputs.records import FIELDS_MAX
from diloco_jax.data.text.token_cache import encoding
from diloco_jax.data.text.token_cache import folders
from diloco_jax.data.text.token_cache import manifest
from diloco_jax.host.fs import disk

CHECKPOINT_S = 2.0
_CHECKPOINT = '.checkpoint.json'
SHARD = re.compile(r'(train|test)-\d{6}\.tokens')


@dataclasses.dataclass(slots=True)
class State:
  """What has been written for the inputs that `key` identifies."""

  key: str
  position: encoding.Position = dataclasses.field(
    default_factory=encoding.Position
  )
  train: int = 0  # In tokens, like `test`.
  test: int = 0
  documents: int = 0
  test_documents: int = 0
  max_id: int = -1  # The largest id in token files.
  max_id_at: str = ''
  used: list[str] = dataclasses.field(
    default_factory=list
  )  # Fields of records.
  ignored: list[str] = dataclasses.field(default_factory=list)
  counts: dict[str, int] = dataclasses.field(
    default_factory=dict
  )  # Of chat data.
  prefix: str = ''  # Identifies the inputs that have been read.

  def note_fields(self, used: Sequence[str], ignored: Sequence[str]) -> None:
    self.used = [*dict.fromkeys([*self.used, *used])][:FIELDS_MAX]
    others = dict.fromkeys([*self.ignored, *ignored])
    self.ignored = [x for x in others if x not in self.used][:FIELDS_MAX]


def _read(folder: pathlib.Path) -> list[State]:
  """Returns the state of a checkpoint, and its earlier one if it has any."""
  fields = json.loads((folder / _CHECKPOINT).read_bytes())
  earlier = fields.pop('earlier', None)
  states = [State(**x) for x in (fields, earlier) if x]
  for x in states:
    x.position = encoding.Position(*x.position)
  return states


def last_checkpoint(
  folder: pathlib.Path, key: str, prefixes: Sequence[str] = ()
) -> State:
  """Returns the state of an unfinished preparation, or an empty state."""
  try:
    states = _read(folder)
  except (OSError, ValueError, TypeError, AttributeError):
    return State(key)
  for x in states:
    count = x.position.inputs_read
    if x.key == key or (count < len(prefixes) and x.prefix == prefixes[count]):
      return dataclasses.replace(x, key=key)
  return State(key)


def adopt_unfinished(
  folder: pathlib.Path, key: str, prefixes: Sequence[str]
) -> None:
  """Moves in the tokens of a sibling folder that has read the same first inputs."""
  if (folder / _CHECKPOINT).exists():
    return
  for other in sorted(x.parent for x in folder.parent.glob(f'*/{_CHECKPOINT}')):
    with contextlib.suppress(OSError), open(other / folders.LOCK, 'a') as lock:
      is_free = disk.lock(lock.fileno(), wait=False)
      if is_free and last_checkpoint(other, key, prefixes).position.inputs_read:
        for file in other.iterdir():
          if is_own(file.name):
            file.replace(folder / file.name)
        return


def is_own(name: str) -> bool:
  """Returns whether a preparation writes a file of this name."""
  if name.endswith('.partial'):  # A crash has left it behind.
    return name.startswith(
      (f'.{manifest.FILE}.', f'.{_CHECKPOINT.lstrip(".")}.')
    )
  return name in (manifest.FILE, _CHECKPOINT) or bool(SHARD.fullmatch(name))


def discard(folder: pathlib.Path) -> None:
  """Deletes what a preparation has written, beginning with the manifest."""
  (folder / manifest.FILE).unlink(missing_ok=True)
  for file in sorted(folder.iterdir()):
    if is_own(file.name):
      file.unlink()


class Writer:
  """Writes both splits to a folder whose lock the caller holds."""

  def __init__(
    self, folder: pathlib.Path, key: str, dtype: str, prefixes: Sequence[str]
  ) -> None:
    """Resumes from the last checkpoint, if its shards are still there."""
    self._folder = folder
    self._width = np.dtype(dtype).itemsize
    self._unsynced: set[pathlib.Path] = set()
    self._saved_at = time.monotonic()
    self._prefixes = prefixes
    self.state = last_checkpoint(folder, key, prefixes)
    if not self._rewind():
      discard(folder)
      self.state = State(key)
    self._written = self._copy()  # Readers change `state` ahead of the tokens.
    # The last state that had read fewer inputs.
    self._earlier: State | None = None
    if self.state.position.inputs_read:
      self.checkpoint()  # The shards may have been cut back to an earlier state.

  def _copy(self) -> State:
    return dataclasses.replace(self.state, counts=dict(self.state.counts))

  def shards(self, split: str) -> list[manifest.Shard]:
    """Returns the shards of a split so far, without checksums."""
    count = self.state.train if split == 'train' else self.state.test
    size = manifest.SHARD_TOKENS
    return [
      manifest.Shard(_name(split, start), min(size, count - start))
      for start in range(0, count, size)
    ]

  def add(self, batch: encoding.Encoded) -> None:
    state = self.state
    self._append('train', state.train, batch.train)
    self._append('test', state.test, batch.test)
    state.train += len(batch.train)
    state.test += len(batch.test)
    state.documents += batch.documents
    state.test_documents += batch.test_documents
    count = batch.position.inputs_read
    if count > state.position.inputs_read:
      self._earlier = self._written
    state.position = batch.position
    state.prefix = self._prefixes[count]
    self._written = self._copy()
    if time.monotonic() - self._saved_at >= CHECKPOINT_S:
      self.checkpoint()

  def checkpoint(self) -> None:
    """Records the state once the tokens that it counts are on disk."""
    while self._unsynced:
      disk.sync(self._unsynced.pop())
    earlier = self._earlier and dataclasses.asdict(self._earlier)
    stored = json.dumps(
      dataclasses.asdict(self._written) | {'earlier': earlier}
    )
    disk.write_atomic(self._folder / _CHECKPOINT, stored)
    self._saved_at = time.monotonic()

  def _rewind(self) -> bool:
    """Drops what follows the checkpoint. Returns whether it can be resumed."""
    sizes = {
      self._folder / shard.name: shard.tokens * self._width
      for shard in self.shards('train') + self.shards('test')
    }
    if not sizes or any(
      not file.exists() or file.stat().st_size < size
      for file, size in sizes.items()
    ):
      return False
    for file in self._folder.iterdir():
      if file in sizes:
        os.truncate(file, sizes[file])
      elif SHARD.fullmatch(file.name):
        file.unlink()
    return True

  def _append(self, split: str, start: int, tokens: manifest.Tokens) -> None:
    while len(tokens):
      room = manifest.SHARD_TOKENS - start % manifest.SHARD_TOKENS
      path = self._folder / _name(split, start)
      with open(path, 'ab') as file:
        file.write(tokens[:room].data)
      self._unsynced.add(path)
      start, tokens = start + room, tokens[room:]


def finish(folder: pathlib.Path, made: manifest.Manifest) -> manifest.Manifest:
  """Makes a folder valid, and returns the manifest that it has written."""
  # Without the checkpoint, shards that are damaged later are never resumed.
  (folder / _CHECKPOINT).unlink(missing_ok=True)
  made = _rename_training_files(folder, made)
  disk.write_atomic(folder / manifest.FILE, made.to_json())
  return made


def _rename_training_files(
  folder: pathlib.Path, made: manifest.Manifest
) -> manifest.Manifest:
  """Names each file with training tokens `train-`.

  When the tail is held out instead of documents, the files of those documents
  are trained on too.
  """
  names = {}
  for number, shard in enumerate(made.train):
    if SHARD.fullmatch(shard.name) and shard.name.startswith('test-'):
      names[shard.name] = _name('train', number * manifest.SHARD_TOKENS)
      (folder / shard.name).replace(folder / names[shard.name])

  def renamed(shard: manifest.Shard) -> manifest.Shard:
    return dataclasses.replace(shard, name=names.get(shard.name, shard.name))

  return dataclasses.replace(
    made,
    train=tuple(map(renamed, made.train)),
    test=tuple(map(renamed, made.test)),
  )


def _name(split: str, token: int) -> str:
  return f'{split}-{token // manifest.SHARD_TOKENS:06d}.tokens'
