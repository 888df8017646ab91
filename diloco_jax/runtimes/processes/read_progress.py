"""Shows the launcher that a starting process is still reading its checkpoint.

Orbax reports no progress, so this watches how many bytes the process has read.
Only Linux counts them; elsewhere no progress is shown.
"""

from collections.abc import Iterator
import contextlib
import pathlib

from diloco_jax.host import heartbeat

EVERY_S = 2.0
MIN_BYTES = 1 << 20  # Less than this may be polling, which is no progress.
COUNTERS = pathlib.Path('/proc/self/io')


def _bytes_read() -> int:
  try:
    words = COUNTERS.read_text(encoding='ascii').split()
    return int(words[words.index('rchar:') + 1])
  except (OSError, ValueError):
    return 0


@contextlib.contextmanager
def shown(path: pathlib.Path) -> Iterator[None]:
  """Touches `path` after each interval in which this process has read data."""
  before = _bytes_read()

  def check() -> None:
    nonlocal before
    now = _bytes_read()
    if now - before >= MIN_BYTES:
      with contextlib.suppress(OSError):  # The disk may be full.
        path.touch()
    before = now

  with heartbeat.repeated(check, EVERY_S):
    yield
