"""How the hosts of an island write and read their own checkpoint shards.

Process 0 decides when to save and commits the checkpoint. It asks the other
processes over their links, so that no save needs a collective or a barrier, and
a host whose disk is full fails one checkpoint instead of stalling the island.
"""

from collections.abc import Mapping
import concurrent.futures
import pathlib
import tempfile
import time

import jax

from diloco_jax.island.multihost import group as group_lib
from diloco_jax.migrations.checkpoints import master_weights
from diloco_jax.pytrees import PyTree
from diloco_jax.storage import arrays
from diloco_jax.storage import named
from diloco_jax.storage.checkpoints import Draft
from diloco_jax.storage.checkpoints import Stored
from diloco_jax.training import sharding

PARAMS, INNER = 'params', 'inner'  # the groups that live on the devices
POLL_S = 0.05
_SEES, _WRITE, _POLL, _READ = 'sees', 'write', 'poll', 'read'

Written = dict[str, arrays.Digests]


def is_shared(peers: group_lib.Peers, folder: pathlib.Path) -> bool:
  """Returns whether every process sees this directory under the same path."""
  if peers.is_alone:
    return True
  with tempfile.NamedTemporaryFile(dir=folder.resolve(), prefix='.') as probe:
    return all(x['sees'] for x in peers.ask(_SEES, path=probe.name))


def write(
  peers: group_lib.Peers, number: int, draft: Draft, folder: arrays.Folder
) -> list[Written]:
  """Has every process write its shards of the copy with this order number.

  Raises:
    NotFiniteError: A shard is not finite.
    OSError, ValueError: A process could not write.
  """
  keys = {
    f'{group}/{name}': entry['key']
    for group in (PARAMS, INNER)
    for name, entry in draft.entries[group].items()
  }
  peers.ask(_WRITE, number, path=str(folder.path), keys=keys)
  try:
    written = draft.write(folder)
  finally:  # A directory is not removed while another host writes to it.
    while not all(answers := peers.ask(_POLL)):
      time.sleep(POLL_S)
  for process, answer in enumerate(answers, 1):
    if 'error' in answer:
      kind = OSError if answer['finite'] else arrays.NotFiniteError
      raise kind(f'process {process}: {answer["error"]}')
  return written + [x['digests'] for x in answers]


def read(stored: Stored, like: PyTree, *, on_devices: bool) -> PyTree:
  """Reads {PARAMS: ..., INNER: ...} in this process. Raises ValueError."""
  return {
    group: _restored(like[group], stored.open(group), on_devices)
    for group in (PARAMS, INNER)
  }


def _restored(
  like: PyTree, values: Mapping[str, arrays.StoredArray], on_devices: bool
) -> PyTree:
  widened = master_weights(named.specs(like), values)
  tree = named.restored(like, {**values, **widened}, on_devices=on_devices)
  if not (widened and on_devices):
    return tree
  leaves = named.leaves_by_name(tree)
  for name, x in named.leaves_by_name(like).items():
    if name in widened and named.is_placed(x):
      leaves[name] = sharding.fresh(leaves[name], x.sharding)
  return jax.tree.unflatten(jax.tree.structure(tree), leaves.values())


def read_everywhere(
  peers: group_lib.Peers, stored: Stored, like: PyTree
) -> PyTree:
  """Has every process read its shards; all go on with them, or none does.

  Raises:
    ValueError: A process found its shards damaged, or they do not fit.
  """
  state = read(stored, like, on_devices=True)
  answers = peers.ask(_READ, path=str(stored.path.resolve()))
  errors = [x['error'] for x in answers if 'error' in x]
  peers.order(group_lib.RESUME, accepted=not errors)
  if errors:
    raise ValueError(errors[0])
  return state


class ShardKeeper:
  """Answers these requests in every process but the first."""

  def __init__(self, kept: group_lib.Kept, like: PyTree):
    """Takes the copies that process 0 ordered, and the shapes of the state."""
    self._kept = kept
    self._like = named.abstract(like)
    self._pool = concurrent.futures.ThreadPoolExecutor(1, 'checkpoint')
    self._sources: dict[str, arrays.Source] = {}
    self._writing: concurrent.futures.Future[Written] | None = None
    self._read: list[PyTree] = []  # One for each RESUME order that is due.

  def cancel(self) -> None:
    """Drops the shards that are not written yet."""
    self._sources.clear()

  def take_read(self) -> PyTree:
    """Hands over the state that a RESUME order is about."""
    return self._read.pop(0)

  def answer(self, request: group_lib.Message) -> group_lib.Message:
    """Returns the answer to a request; an empty one to a poll means not yet."""
    what = request['do']
    if what == _SEES:
      return {'sees': pathlib.Path(request['path']).exists()}
    if what == _WRITE:
      self._start(request['number'], request['path'], request['keys'])
      return {}
    if what == _POLL:
      return self._outcome()
    if what == _READ:
      return self._restore(pathlib.Path(request['path']))
    raise ValueError(f'not a request: {request!r}')

  def _start(self, number: int, path: str, keys: Mapping[str, str]) -> None:
    copied = self._kept.pop(number)
    self._kept.put(number, {})  # Process 0 drops it when the save is over.
    # A tree that is one array has no name below its group.
    self._sources = {
      keys[name if '/' in name else f'{name}/']: x
      for name, x in copied.items()
      if isinstance(x, jax.Array)
    }
    folder = arrays.Folder(pathlib.Path(path), packed=False)
    self._writing = self._pool.submit(
      folder.write, self._sources, list(self._sources)
    )

  def _outcome(self) -> group_lib.Message:
    assert self._writing is not None
    if not self._writing.done():
      return {}
    error = self._writing.exception()
    if error is None:
      return {'digests': self._writing.result()}
    finite = not isinstance(error, arrays.NotFiniteError)
    return {'error': str(error), 'finite': finite}

  def _restore(self, path: pathlib.Path) -> group_lib.Message:
    try:
      self._read.append(read(Stored(path), self._like, on_devices=True))
    except ValueError as error:
      self._read.append(None)
      return {'error': str(error)}
    return {}
