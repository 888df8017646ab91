"""Signs of life that a full disk cannot silence: the time of a file, a lock."""

from collections.abc import Callable, Iterator
import contextlib
import pathlib
import threading
import time

from diloco_jax.host.fs import disk
from diloco_jax.run_dir import RunDir

EVERY_S = 0.5
WRITING_S = 600.0  # what a process writes at its end may take so long


class Heartbeat:
  """Shown by a process each time it gets on; at most every half second."""

  def __init__(self, path: pathlib.Path):
    self._path = path
    self._shown = 0.0
    self.show()

  def show(self) -> None:
    now = time.monotonic()
    if now - self._shown >= EVERY_S:
      self._shown = now
      self._path.touch()


@contextlib.contextmanager
def repeated(action: Callable[[], None], every_s: float) -> Iterator[None]:
  """Calls `action` from another thread after each interval, until the exit."""
  done = threading.Event()

  def repeat() -> None:
    while not done.wait(every_s):
      action()

  thread = threading.Thread(target=repeat, name='alive', daemon=True)
  thread.start()
  try:
    yield
  finally:
    done.set()
    thread.join()


@contextlib.contextmanager
def kept(alive: Heartbeat | None) -> Iterator[None]:
  """Shown by another thread while this one waits for a disk, for a while."""
  if alive is None:
    yield
    return
  ends = time.monotonic() + WRITING_S

  def show() -> None:
    if time.monotonic() < ends:
      alive.show()

  with repeated(show, EVERY_S):
    yield


class Presence:
  """Who is in a run folder: the system forgets a process with its end.

  A launcher may be gone while the processes that it started still write what
  is left to write; the next one waits for them.
  """

  def __init__(self, workdir: pathlib.Path):
    self._path = RunDir(workdir).presence

  def show(self) -> None:
    """This process is there, until it ends."""
    # Not every file system has locks. Nobody waits for this process then.
    with contextlib.suppress(OSError):
      # Also to be read: NFS locks nothing else for several.
      self._file = self._path.open('a+', encoding='utf-8')
      disk.lock(self._file.fileno(), shared=True)

  def is_anyone(self) -> bool:
    """Whether another process is there."""
    with self._path.open('a+', encoding='utf-8') as file:
      return not disk.lock_if_possible(file.fileno(), wait=False)


class Watch:
  """Of one process's signs of life.

  Only that the time of the file has changed counts, and not what it says: the
  clock of a file server may differ, and any clock may be set.
  """

  def __init__(self, path: pathlib.Path):
    self._path = path
    self._last: int | None = None
    self._seen_at = time.monotonic()

  def age_s(self) -> float | None:
    """Seconds since a new sign was seen; None: there was none."""
    try:
      shown = self._path.stat().st_mtime_ns
    except FileNotFoundError:
      return None
    if shown != self._last:
      self._last, self._seen_at = shown, time.monotonic()
    return time.monotonic() - self._seen_at
