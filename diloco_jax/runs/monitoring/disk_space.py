"""Warns of a disk that is filling up, while checkpoints still fit on it."""

import math
import pathlib
import shutil
import time

from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.checkpoint_files import CheckpointFiles

CHECKPOINTS = 3  # The warning comes once fewer fit, so two still do.
_RESERVE_BYTES = 16 << 20  # For the logs between two checks.
_REPEAT_S = 600.0


class DiskWatch:
  """Compares the free space with one checkpoint of all who write here."""

  def __init__(self, workdir: pathlib.Path) -> None:
    self._run_dir = RunDir(workdir)
    self._checkpoints = CheckpointFiles(workdir)
    self._warned_at = -math.inf

  def check(self) -> None:
    """Warns every few minutes while space is low. Raises OSError."""
    size = self._checkpoints.size()
    free = shutil.disk_usage(self._run_dir.root).free
    is_low = free < CHECKPOINTS * size + _RESERVE_BYTES
    if is_low and time.monotonic() - self._warned_at >= _REPEAT_S:
      self._warned_at = time.monotonic()
      need = f', and a checkpoint takes {logs.bytes_text(size)}' if size else ''
      logs.tell(
        logs.WARNING,
        f'the disk of {self._run_dir.root} has only {logs.bytes_text(free)}'
        f' free{need}; free some space, because nothing is saved on a full disk',
      )
