"""Keeps Python's garbage collector from slowing down imports."""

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
