"""Notices that a syncer may have started from an older copy of its folder.

Such a syncer must not reuse the incarnations in the lost end of its event log;
see `protocol.syncer.rollback`. Two restores of one copy know nothing of each
other, so their count of rollbacks follows the clock.
"""

import contextlib
import json
import pathlib
import time

from diloco_jax.host.fs import disk
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.syncer import state as s
from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry import logs

_BOOT_ID = pathlib.Path('/proc/sys/kernel/random/boot_id')
_MINUTES_MAX = 2_000_000  # Keeps incarnations below 2**31.


def _read(workdir: pathlib.Path) -> tuple[str, float, int]:
  with contextlib.suppress(OSError, ValueError, TypeError):
    place, since, count = json.loads(RunDir(workdir).location.read_bytes())
    return str(place), float(since), int(count)
  return '', 0.0, 0


def rollbacks(workdir: pathlib.Path) -> int:
  return _read(workdir)[2]


def notice(workdir: pathlib.Path, *, is_resumed: bool) -> None:
  """Counts a rollback if the folder was copied, or its machine has restarted."""
  token = RunDir(workdir).token.stat()  # No copy keeps a file's ctime.
  boot = _BOOT_ID.read_text('ascii').strip() if _BOOT_ID.exists() else ''
  place = f'{boot} {token.st_ctime_ns}'
  before, since, count = _read(workdir)
  since = since or token.st_mtime
  if is_resumed and place != before:
    count = max(count, min(int(time.time() - since) // 60, _MINUTES_MAX)) + 1
  disk.write_atomic(RunDir(workdir).location, json.dumps([place, since, count]))


class LostMerges:
  """Says once that islands hold merges which the event log does not have."""

  def __init__(self, first: s.SyncerState) -> None:
    history = first.recovering.memory.history if first.recovering else ()
    self._known = [x[-1].version for x in history]
    self._known = self._known or [m.NO_VERSION] * first.settings.fragments
    self._incarnation = first.incarnation

  def on_versions(self, versions: tuple[m.Version, ...]) -> None:
    lost = sum(
      max(0, held.merges - known.merges)
      for held, known in zip(versions, self._known, strict=False)
      if known < held and held.incarnation < self._incarnation
    )
    if lost:
      kept, self._known = sum(x.merges for x in self._known), []
      logs.tell(
        logs.WARNING,
        f'this run directory is an older copy, with {kept} merges: '
        f'at least {lost} later merges are rolled back, and so is any later '
        'revocation of an invitation',
      )
