"""How a run has ended, as the alert rules see it."""

import contextlib
import enum
import pathlib

from diloco_jax.host.fs import disk
from diloco_jax.run_dir import RunDir


class Outcome(enum.IntEnum):
  """The values of the metric `diloco_outcome`."""

  COMPLETE = 0
  RUNNING = (
    1  # It includes the start, the final evaluation and the last upload.
  )
  INTERRUPTED = 2  # By Ctrl-C, and therefore on purpose.
  TERMINATED = 3  # By SIGTERM, after which a successor is expected.
  FAILED = 4


_BY_STATUS = {
  'ok': Outcome.COMPLETE,
  'running': Outcome.RUNNING,
  'interrupted': Outcome.INTERRUPTED,
}


def of_status(status: str) -> Outcome:
  """Returns the outcome for a summary's status, which does not name a signal."""
  return _BY_STATUS.get(status, Outcome.FAILED)


def record(workdir: pathlib.Path, outcome: Outcome) -> None:
  """Stores an outcome for the status pages of other processes."""
  with contextlib.suppress(OSError):  # A full disk ends no run.
    disk.write_atomic(RunDir(workdir).last_outcome, outcome.name)


def recorded(workdir: pathlib.Path) -> Outcome | None:
  """Returns the stored outcome, unless the syncer has logged anything since."""
  path, log = RunDir(workdir).last_outcome, RunDir(workdir).syncer_tape
  with contextlib.suppress(OSError, KeyError, ValueError):
    if not log.exists() or log.stat().st_mtime_ns <= path.stat().st_mtime_ns:
      return Outcome[path.read_text('ascii')]
  return None
