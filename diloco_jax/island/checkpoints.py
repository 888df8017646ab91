"""An island's checkpoints: what is in them, and who writes them.

The copy is enqueued at a step boundary; everything else happens on a thread
of its own, so that no step waits for a disk. Each host writes its own shards,
and each array of the copy is freed as soon as it is written.
"""

from collections.abc import Callable, Mapping, Sequence
import functools
import logging
import threading
from typing import Any, NamedTuple

import jax
import numpy as np

from diloco_jax.host.loop import Worker
from diloco_jax.island.exchange.moving import on_host
from diloco_jax.island.multihost import checkpoints as sharded_checkpoints
from diloco_jax.island.multihost import group as group_lib
from diloco_jax.island.multihost.group import Host
from diloco_jax.protocol import serialization
from diloco_jax.protocol.island import state as island_state
from diloco_jax.pytrees import PyTree
from diloco_jax.storage import arrays
from diloco_jax.storage import named
from diloco_jax.storage.checkpoints import CancelledError
from diloco_jax.storage.checkpoints import Checkpoints
from diloco_jax.storage.checkpoints import Draft
from diloco_jax.storage.checkpoints import Stored
from diloco_jax.telemetry import logs

PARAMS, INNER, ANCHORS = (
  sharded_checkpoints.PARAMS,
  sharded_checkpoints.INNER,
  'anchors',
)
CODEC = 'codec'  # Only with error feedback, or a codec that has state.


class Restored(NamedTuple):
  """What an island comes back with."""

  number: int  # of the checkpoint
  machine: island_state.Checkpoint
  params: Any  # in the structure of the parameters
  extra: Any  # likewise: the inner state
  anchors: list[Host]
  on_devices: bool = False  # of every process; otherwise on this host
  memory: Host | None = None  # Of the codec.


class _Save:
  """A checkpoint between its copy and its commit."""

  def __init__(
    self, number: int, copied: PyTree, anchors: PyTree, memory: Host
  ):
    self.number = number  # of the order that made the copy
    self.held: tuple[PyTree, PyTree, Host] | None = (copied, anchors, memory)
    self.draft: Draft | None = None
    self.is_cancelled = False
    self.is_over = threading.Event()

  def cancel(self) -> None:
    self.is_cancelled = True
    self.held = None
    if self.draft is not None:
      self.draft.cancel()


class Keeper:
  """Saves and restores one island."""

  def __init__(
    self, checkpoints: Checkpoints, peers: group_lib.Peers = group_lib.ALONE
  ):
    """`peers` are the other processes of the island."""
    self._checkpoints = checkpoints
    self._peers = peers
    self._worker = Worker('checkpoint', _never)
    self._last: _Save | None = None

  @functools.cached_property
  def is_sharded(self) -> bool:
    """Whether every process can write and read its own shards."""
    folder = self._checkpoints.folder
    if sharded_checkpoints.is_shared(self._peers, folder):
      return True
    logs.tell(
      logs.WARNING,
      f'not every host of this island sees {folder}, so its checkpoints pass '
      'through the first host; a shared file system avoids that',
    )
    return False

  def save(
    self,
    machine: island_state.Checkpoint,
    params: Any,
    extra: Any,
    anchors: Sequence[Mapping[str, Any] | None],
    then: Callable[[bool], None],
    memory: Host | None = None,
  ) -> None:
    """Start a save of what is there at this boundary.

    It waits for the previous save, so that there is never a second copy. Only
    an island that is leaving starts one save before another is over.

    Args:
      machine: the machine's part.
      params: on the device; the next step may donate them.
      extra: likewise.
      anchors: of every fragment; never changed in place.
      then: told, on the writer's thread, whether it is on disk.
      memory: The result of `Exchange.saved_memory`.
    """
    if self._last is not None:
      self._last.is_over.wait()
    number = self._peers.order(group_lib.COPY, params=True)
    copied = named.copy({PARAMS: params, INNER: extra})
    self._last = _Save(number, copied, list(anchors), memory or {})
    self._worker.submit(self._write, machine, self._last, then)

  def cancel(self) -> None:
    """Gives up the save in progress, if any, to free its copy at once."""
    if self._last is not None and not self._last.is_over.is_set():
      self._last.cancel()
      self._peers.order(group_lib.CANCEL)

  def restore(
    self, params_like: Any, extra_like: Any, *, on_devices: bool = False
  ) -> Restored | None:
    """The newest checkpoint that is whole, and fits: names, shapes, dtypes.

    Args:
      params_like: parameters, for their structure.
      extra_like: the inner state, likewise.
      on_devices: each process reads its shards onto the devices that these
        trees name, on any mesh. It is ignored unless `is_sharded`.

    Raises:
      UserError: it is another run's.
    """
    like = {PARAMS: params_like, INNER: extra_like}
    on_devices = on_devices and self.is_sharded
    found = self._checkpoints.usable(lambda x: self._read(x, like, on_devices))
    return next(found, None)

  def warm_up(self, params: Any, extra: Any) -> None:
    """Compile the copy, before a boundary needs it."""
    self._peers.order(group_lib.PREPARE, params=True)
    named.compile_copy({PARAMS: params, INNER: extra})

  def close(self) -> None:
    """What was begun is finished first."""
    self._worker.close(cancel=False)

  def _read(self, stored: Stored, like: PyTree, on_devices: bool) -> Restored:
    """Raises ValueError where it does not fit."""
    machine = machine_of(stored)
    anchors = [
      {name: x.read() for name, x in anchor.items()}
      for anchor in anchors_of(stored)
    ]
    if on_devices:
      state = sharded_checkpoints.read_everywhere(self._peers, stored, like)
    else:
      state = sharded_checkpoints.read(stored, like, on_devices=False)
    memory = stored.open(CODEC) if CODEC in stored.groups else {}
    return Restored(
      number=stored.number,
      machine=machine,
      params=state[PARAMS],
      extra=state[INNER],
      anchors=anchors,
      on_devices=on_devices,
      memory={name: x.read() for name, x in memory.items()},
    )

  def _write(
    self,
    machine: island_state.Checkpoint,
    save: _Save,
    then: Callable[[bool], None],
  ) -> None:
    ok = False
    try:
      draft = save.draft = self._draft(save)
      self._checkpoints.commit(
        draft,
        {'machine': serialization.to_plain(machine)},
        functools.partial(self._write_shards, save, draft),
      )
      ok = True
    except CancelledError:
      logging.info('the checkpoint at step %d was cancelled', machine.step)
    except arrays.NotFiniteError:
      logging.error('no checkpoint at step %d: not finite', machine.step)
    except Exception:  # whatever it was, training goes on; the last one stays
      logging.exception('the checkpoint at step %d failed', machine.step)
    save.cancel()
    try:
      self._peers.drop(save.number)
    finally:
      save.is_over.set()
      then(ok)

  def _draft(self, save: _Save) -> Draft:
    """Moves the arrays out of `save`, so that the draft alone holds them."""
    held, save.held = save.held, None
    if held is None:
      raise CancelledError
    copied, anchors, memory = held
    # Anchors come first: an adoption replaces them, and this keeps them alive.
    groups: dict[str, dict[str, arrays.Source]] = {
      ANCHORS: {
        f'{p}/{name}': _deferred(x, _read)
        for p, anchor in enumerate(anchors)
        for name, x in anchor.items()
      },
      **(
        {CODEC: {k: _deferred(x, _read) for k, x in memory.items()}}
        if memory
        else {}
      ),
      PARAMS: {},
      INNER: {},
    }
    for group in (PARAMS, INNER):
      paths = named.named({group: copied[group]}).items()
      for path, x in paths:
        fetch = functools.partial(self._peers.fetch, save.number, path)
        name = path.partition('/')[2]
        groups[group][name] = x if self.is_sharded else _deferred(x, fetch)
    return Draft(groups, finite=(PARAMS, INNER))

  def _write_shards(
    self, save: _Save, draft: Draft, folder: arrays.Folder
  ) -> list[sharded_checkpoints.Written]:
    if save.is_cancelled:
      raise CancelledError
    if not self.is_sharded:
      return draft.write(folder)
    return sharded_checkpoints.write(self._peers, save.number, draft, folder)


def machine_of(stored: Stored) -> island_state.Checkpoint:
  """Returns the protocol state of a checkpoint. Raises ValueError."""
  return serialization.checkpoint_from_plain(stored.document['machine'])


def anchors_of(stored: Stored) -> list[dict[str, arrays.StoredArray]]:
  """Returns the anchor of each fragment, unread. Raises ValueError."""
  anchors: dict[int, dict[str, arrays.StoredArray]] = {}
  for name, x in stored.open(ANCHORS).items():
    fragment, _, path = name.partition('/')
    anchors.setdefault(int(fragment), {})[path] = x
  return [anchors[p] for p in sorted(anchors)]


def _read(x: jax.Array) -> np.ndarray:
  return on_host({'': x})['']


def _deferred(
  x: np.ndarray | jax.Array, fetch: Callable[[jax.Array], np.ndarray]
) -> arrays.Source:
  if not isinstance(x, jax.Array):
    return x
  return arrays.Lazy(x.shape, x.dtype, lambda: fetch(x))


def _never(error: BaseException) -> None:
  """`_write` tells of its failures itself."""
  logging.error('the checkpoint writer failed', exc_info=error)
