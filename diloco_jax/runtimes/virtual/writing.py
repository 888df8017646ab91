"""Writes the checkpoints and the best models of a virtual run while it trains on."""

from collections.abc import Callable
from concurrent import futures

import jax

from diloco_jax.host import host_memory
from diloco_jax.host import inherited
from diloco_jax.pytrees import PyTree


class Writer:
  """Writes one thing at a time, in order, so that it holds at most one copy."""

  def __init__(self) -> None:
    self._thread = futures.ThreadPoolExecutor(1, 'writer')
    self._pending: futures.Future[object] | None = None

  def start(
    self,
    write: Callable[[PyTree], object],
    arrays: PyTree,
    *,
    waits: bool = False,
  ) -> None:
    """Has the arrays written. Once it returns, a step may donate them.

    If it `waits`, or the host has no room for a copy, they are then on disk.
    """
    self.finish()
    size = sum(x.nbytes for x in jax.tree.leaves(arrays))
    if waits or size > host_memory.spare_bytes():
      write(arrays)
    else:
      copy = jax.device_get(arrays)
      self._pending = self._thread.submit(inherited.bound(write), copy)

  def finish(self) -> None:
    """Waits for what has been started, and raises its error."""
    pending, self._pending = self._pending, None
    if pending is not None:
      pending.result()

  def close(self) -> None:
    self._thread.shutdown()
