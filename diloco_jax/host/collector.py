"""Keeps Python's garbage collector from slowing down imports and sweeps."""

from collections.abc import Iterator
import contextlib
import gc


@contextlib.contextmanager
def paused(*, freeze: bool = False) -> Iterator[None]:
  """Suspends collections, which would repeatedly scan what imports create.

  Args:
    freeze: Whether later collections skip every object that exists at the end.
      Use it only at the start of a process that this package owns.
  """
  was_enabled = gc.isenabled()
  if was_enabled:
    gc.disable()
  try:
    yield
  finally:
    if freeze:
      gc.freeze()
    if was_enabled:
      gc.enable()


@contextlib.contextmanager
def skipping_existing() -> Iterator[None]:
  """Within the block, collections visit only the objects that it has created.

  A full collection after each run of a sweep would take longer than a small run.
  """
  # The process has made its own choice. Python freezes a few hundred itself.
  if gc.get_freeze_count() > 10_000:
    yield
    return
  gc.collect()
  gc.freeze()
  try:
    yield
  finally:
    gc.unfreeze()
