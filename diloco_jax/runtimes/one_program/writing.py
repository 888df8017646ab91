"""Writes the checkpoints of a program, while it trains on if memory allows."""

from concurrent import futures
import contextlib
import pathlib
import socket

import jax

from diloco_jax.host import accelerators
from diloco_jax.host import host_memory
from diloco_jax.runtimes.one_program.hosts import Hosts
from diloco_jax.storage import arrays
from diloco_jax.storage import named
from diloco_jax.storage.checkpoints import Checkpoints
from diloco_jax.storage.checkpoints import Draft
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.jsonl import Row
from diloco_jax.training import sharding

MODEL, STATE = 'model', 'state'  # The groups of a checkpoint.
_Groups = dict[str, dict[str, jax.Array]]
_Written = dict[str, arrays.Digests]


def _copy_bytes(groups: _Groups) -> int:
  """Returns the host memory that `named.copy` takes in this process."""
  leaves = jax.tree.leaves(groups)
  if jax.default_backend() != 'cpu':
    leaves = [
      jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=named.without_replicas(x))
      for x in leaves
    ]
  return sharding.device_bytes(leaves) * jax.local_device_count()


class Writer:
  """Writes one checkpoint at a time. All processes make the same calls."""

  def __init__(
    self, hosts: Hosts, checkpoints: Checkpoints | None, *, is_shared: bool
  ):
    """Only the first process has `checkpoints`. All see them if `is_shared`."""
    self._hosts, self._checkpoints = hosts, checkpoints
    self._is_shared = is_shared
    self._peers = hosts.for_another_thread()
    self._thread = futures.ThreadPoolExecutor(1, 'checkpoint')
    self._pending: futures.Future[bool] | None = None
    self._draft = Draft({})
    self._can_copy: bool | None = None

  def start(
    self, groups: _Groups, document: Row, *, in_background: bool
  ) -> None:
    """Begins a checkpoint. Once it returns, a step may donate the arrays."""
    assert self._pending is None
    if in_background and self._can_copy is None:
      # A GPU keeps the memory of the first copy, so this is decided once.
      self._can_copy = self._has_room(groups)
    copies = in_background and self._can_copy
    self._draft = Draft(
      named.copy(groups) if copies else groups, finite=[MODEL]
    )
    self._pending = self._thread.submit(self._save, self._draft, document)
    if not copies:
      self._pending.result()

  @property
  def is_busy(self) -> bool:
    return self._pending is not None and not self._pending.done()

  def finish(self) -> bool:
    """Waits for the checkpoint that was started, and returns if it is saved."""
    is_saved = self._pending is not None and self._pending.result()
    self._pending = None
    return is_saved

  def close(self, *, cancel: bool) -> None:
    """Finishes a checkpoint in progress, or else gives it up."""
    if cancel and self._hosts.is_alone:
      self._draft.cancel()
    # Several processes end at once when they give up.
    self._thread.shutdown(wait=not cancel or self._hosts.is_alone)

  def _has_room(self, groups: _Groups) -> bool:
    host, own = socket.gethostname(), _copy_bytes(groups)
    if self._hosts.is_first and not self._is_shared:
      own += max(x.nbytes for x in jax.tree.leaves(groups))
    needed = sum(
      x for name, x in self._hosts.gather((host, own)) if name == host
    )
    room: float = host_memory.spare_bytes()
    if not named.fits_pinned_memory(groups):
      room = min(room, accelerators.pinned_bytes() * jax.local_device_count())
    if needed > room:
      logs.tell(
        logs.WARNING,
        f'training pauses for checkpoints, because their copy needs {needed / 2**30:.1f}'
        f' GiB of memory on {host}, which can spare {room / 2**30:.1f} GiB',
      )
    return all(self._hosts.gather(needed <= room))

  def _save(self, draft: Draft, document: Row) -> bool:
    is_saved = False
    if self._checkpoints is None:
      while path := self._peers.share(''):
        with contextlib.suppress(OSError, ValueError):  # The first reports it.
          self._write(draft, arrays.Folder(pathlib.Path(path), packed=False))
    else:
      is_saved = self._commit(self._checkpoints, draft, document)
      self._peers.share('')
    draft.cancel()  # This frees what is left of the copy after an error.
    return self._peers.share(is_saved)

  def _commit(self, kept: Checkpoints, draft: Draft, document: Row) -> bool:
    def write(folder: arrays.Folder) -> list[_Written]:
      self._peers.share(str(folder.path))
      return self._write(draft, folder)

    step = document['step']
    try:
      kept.commit(draft, document, write, at_least=step)
    except arrays.NotFiniteError as error:
      logs.tell(logs.WARNING, f'step {step} is not saved: {error}')
    except (OSError, ValueError):
      pass  # `commit` has reported it, and the earlier checkpoints are intact.
    else:
      return True
    return False

  def _write(self, draft: Draft, folder: arrays.Folder) -> list[_Written]:
    peers, written = self._peers, {}
    if self._is_shared:
      with peers.failing_together():
        written = folder.write(draft.sources, draft.finite)
      return peers.gather(written)
    for key in list(draft.sources):
      x = draft.sources.pop(key)
      assert isinstance(x, jax.Array)
      whole = peers.collect(x)
      with peers.failing_together():
        if whole is not None:
          written |= folder.write({key: whole}, draft.finite)
    return [written]
