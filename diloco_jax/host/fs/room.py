"""Lets the writes below a directory wait while its disk is full."""

from collections.abc import Callable, Iterator
import contextlib
import errno
import os
import pathlib
import time

NO_ROOM = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
PATIENCE_S = 600.0
LINES, FILES = 'lines', 'files'  # A disk may have room for only the former.
_FIRST_PAUSE_S, _PAUSE_MAX_S = 0.25, 10.0


class DiskFullError(RuntimeError):
  """The run's logs could not be written for `PATIENCE_S` seconds."""


def _is_full(error: Exception) -> bool:
  """TensorStore raises a ValueError that quotes the operating system."""
  if isinstance(error, OSError) and error.errno is not None:
    return error.errno in NO_ROOM
  return any(os.strerror(x) in str(error) for x in NO_ROOM)


class _Waiting:
  """The waits of one run."""

  def __init__(self, folder: pathlib.Path, warn: Callable[[str], None]) -> None:
    self._folder = folder
    self._warn = warn
    self._has_warned = False
    self._given_up: set[str] = set()

  def _pause(self, waited_s: float, error: Exception) -> None:
    if not self._has_warned:
      self._has_warned = True
      self._warn(
        f'the disk of {self._folder} is full, so the run waits for free space'
        f' for up to {PATIENCE_S / 60:g} minutes: {error!s:.200}'
      )
    try:
      time.sleep(min(max(_FIRST_PAUSE_S, waited_s / 4), _PAUSE_MAX_S))
    except BaseException:  # An interrupted run does not wait again.
      self._given_up |= {LINES, FILES}
      raise

  def retry[Result](
    self, write: Callable[[], Result], kind: str, error: Exception
  ) -> Result:
    began = time.monotonic()
    while _is_full(error) and kind not in self._given_up:
      if (waited_s := time.monotonic() - began) < PATIENCE_S:
        self._pause(waited_s, error)
        try:
          return write()
        except (OSError, ValueError) as again:
          error = again
      elif kind == FILES:  # The caller decides whether it can do without.
        self._given_up.add(FILES)
      else:
        self._given_up |= {LINES, FILES}
        raise DiskFullError(
          f'the disk of {self._folder} has been full for {PATIENCE_S / 60:g}'
          f' minutes ({error}); free some space, and repeat the command to'
          ' resume from the last checkpoint'
        ) from error
    raise error


_waiting: dict[pathlib.Path, _Waiting] = {}


@contextlib.contextmanager
def awaited(
  folder: pathlib.Path, warn: Callable[[str], None]
) -> Iterator[None]:
  """Makes `retried` wait for the disk of this folder, on every thread."""
  key = folder.resolve()
  if key in _waiting:
    yield
    return
  _waiting[key] = _Waiting(folder, warn)
  try:
    yield
  finally:
    del _waiting[key]


def retried[Result](
  path: str | os.PathLike[str], write: Callable[[], Result], kind: str = FILES
) -> Result:
  """Calls `write`, which must leave nothing behind if it fails.

  Raises:
    DiskFullError: `path` is below an awaited folder, and lines have waited in vain.
  """
  try:
    return write()
  except (OSError, ValueError) as error:
    for folder in pathlib.Path(path).resolve().parents:
      if waiting := _waiting.get(folder):
        return waiting.retry(write, kind, error)
    raise
