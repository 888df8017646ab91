"""Frees the device memory that a call would leave in reference cycles."""

from collections.abc import Iterator
import contextlib
import gc
import traceback
import types

# The user's own frames keep their variables, for a debugger.
_CLEARED = ('diloco_jax.', 'jax.', 'concurrent.', 'contextlib', 'threading')


def _clear_frames(error: BaseException | None, seen: set[int]) -> None:
  """Drops the variables of a traceback, which a notebook keeps indefinitely."""
  if error is None or id(error) in seen:
    return
  seen.add(id(error))
  frame: types.FrameType | None
  for frame, _ in traceback.walk_tb(error.__traceback__):
    while frame is not None:  # JAX hides some frames from the traceback.
      if frame.f_globals.get('__name__', '').startswith(_CLEARED):
        with contextlib.suppress(RuntimeError):  # It is still running.
          frame.clear()
      frame = frame.f_back
  _clear_frames(error.__cause__, seen)
  _clear_frames(error.__context__, seen)


@contextlib.contextmanager
def afterwards() -> Iterator[None]:
  try:
    yield
  except BaseException as error:
    _clear_frames(error, set())
    raise
  finally:
    gc.collect()
