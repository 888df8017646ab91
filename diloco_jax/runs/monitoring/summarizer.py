"""Keeps the cached history of a run up to date while it trains.

A short-lived process of low priority does the work, so that even a rebuild
takes neither memory nor the interpreter lock from a syncer.
"""

import os
import pathlib
import subprocess
import sys
import threading

from diloco_jax.telemetry import logs
from diloco_jax.telemetry.analysis.live_reader import RunView

EVERY_BYTES = 4 << 20  # Of new log lines.
# With `-m`, Python would warn that the package has already imported this module.
_PROGRAM = f'import sys; from {__name__} import main; main(*sys.argv[1:])'


class Summarizer:
  """Starts an update whenever the logs have grown enough."""

  def __init__(self, workdir: pathlib.Path, shards: int) -> None:
    self._workdir = workdir.absolute()
    self._shards = shards
    self._size = 0  # Of the logs, when the last update started.
    self._process: subprocess.Popen[str] | None = None
    self._relay: threading.Thread | None = None

  def check(self) -> None:
    """Starts an update if one is due. Raises OSError."""
    if self._process is not None and self._process.poll() is None:
      return
    self.close()
    size = RunView(self._workdir, shards=self._shards).unread_bytes()
    if size - self._size < EVERY_BYTES:
      return
    self._size = size
    self._process = subprocess.Popen(
      [sys.executable, '-c', _PROGRAM, str(self._workdir), str(self._shards)],
      stdin=subprocess.PIPE,
      stdout=subprocess.PIPE,
      stderr=subprocess.STDOUT,
      text=True,
      errors='replace',
      # A notebook may have added this package to its own path only.
      env=os.environ | {'PYTHONPATH': os.pathsep.join(map(str, sys.path))},
      process_group=0,  # Ctrl-C is for the run.
    )
    self._relay = threading.Thread(
      target=_relay, args=(self._process,), name='summarizer', daemon=True
    )
    self._relay.start()

  def close(self) -> None:
    """Ends an update that is running. The next one continues its work."""
    if self._process is not None and self._relay is not None:
      with self._process:
        self._process.kill()
        self._relay.join()
      self._process = None


def _relay(process: subprocess.Popen[str]) -> None:
  for line in process.stdout or ():
    logs.tell('summarizer', line.rstrip())


def _end_with_parent() -> None:
  os.read(sys.stdin.fileno(), 1)
  os._exit(1)


def main(workdir: str, shards: str) -> None:
  os.nice(10)
  threading.Thread(target=_end_with_parent, daemon=True).start()
  try:
    view = RunView(workdir, shards=int(shards))
    view.catch_up()
    view.save()
  except OSError as error:
    sys.exit(f'the logs will be summarized later: {error}')
