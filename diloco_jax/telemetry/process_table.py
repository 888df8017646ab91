"""DIR/processes.json: which process was what, from when to when."""

from collections.abc import Callable
import contextlib
import json
import os
import pathlib
import signal
import threading
from typing import Any

from diloco_jax.host.fs import disk
from diloco_jax.telemetry import jsonl

# Exits that are no fault of their own: by itself with 0, as the launcher
# asked, or because another incarnation has taken the place. Why it was taken
# (a freeze, a cut) is a fault that the tape tells of.
EXIT_OK = '0'
EXIT_STOPPED = 'stopped'
EXIT_REPLACED = 'replaced'
EXIT_SUPERSEDED = 4
EXIT_UNHEALTHY = 3  # an island that has diverged; it comes back afresh
EXIT_PEER_LOST = 5  # another process of the same island has ended
EXIT_HOST_LOST = 6  # as told of a process that nobody can ask any more
EXIT_RESTART = 7  # An island has lost its syncer, or has outdated settings.
EXIT_PREEMPTED = 143  # A syncer received SIGTERM; its islands carry on.
EXIT_AT_ONCE = 143  # as a shell reports SIGTERM: the second one


def exit_text(returncode: int) -> str:
  """'0', '1', ... or the name of the signal: how a process ended."""
  if returncode >= 0:
    return str(returncode)
  try:
    return signal.Signals(-returncode).name
  except ValueError:
    return f'signal {-returncode}'


def is_bad_exit(exit_: str | None) -> bool:
  own = (EXIT_OK, EXIT_STOPPED, EXIT_REPLACED)
  fine = (*own, *map(str, (EXIT_SUPERSEDED, EXIT_PEER_LOST, EXIT_RESTART)))
  return exit_ is not None and exit_ not in fine


class ProcessTable:
  """The table of processes, rewritten atomically at each change.

  Where there is no room, `save_again` does it later.
  """

  def __init__(
    self, path: str | os.PathLike, clock: Callable[[], float]
  ) -> None:
    """Takes up the rows of an existing file.

    Args:
      path: processes.json.
      clock: seconds since the run's start.
    """
    self._path = pathlib.Path(path)
    self._clock = clock
    self._lock = threading.Lock()
    self._is_saved = True
    self._rows = read_processes(path) if self._path.exists() else []

  def start(
    self,
    role: str,
    index: int,
    incarnation: int | None,
    pid: int,
    host: str = '',
  ) -> None:
    """A process was started; the incarnation may be told later.

    Args:
      role: syncer, island or evaluator.
      index: of the island.
      incarnation: None: not known yet.
      pid: of the process.
      host: that it runs on; '': this one.
    """
    row: dict[str, Any] = {
      'role': role,
      'index': index,
      'incarnation': incarnation,
      'pid': pid,
      'started_s': round(self._clock(), 3),
      'ended_s': None,
      'exit': None,
    }
    if host:
      row['host'] = host
    with self._lock:
      self._rows.append(row)
      self._save()

  def end(self, pid: int, exit_: str, host: str = '') -> None:
    """A process has ended; see `exit_text`. Raises KeyError if not running."""
    with self._lock:
      row = self._running(pid, host)
      row['ended_s'] = round(self._clock(), 3)
      row['exit'] = exit_
      self._save()

  def set_incarnation(self, pid: int, incarnation: int, host: str = '') -> None:
    """The syncer has said who the process is. Raises KeyError likewise."""
    with self._lock:
      row = self._running(pid, host)
      if row['incarnation'] != incarnation:
        row['incarnation'] = incarnation
        self._save()

  def _running(self, pid: int, host: str) -> dict[str, Any]:
    # Numbers are used again by the system: the newest row is meant.
    for row in reversed(self._rows):
      same = row['pid'] == pid and row.get('host', '') == host
      if same and row['ended_s'] is None:
        return row
    raise KeyError(f'no running process {pid} in {self._path}')

  def save_again(self) -> None:
    """Write what there was no room for."""
    with self._lock:
      if not self._is_saved:
        self._save()

  def _save(self) -> None:
    """A full disk may not end whoever watches over the run."""
    text = as_text(self._rows)
    self._is_saved = False
    with contextlib.suppress(OSError):
      disk.write_atomic(self._path, text)
      self._is_saved = True


def as_text(rows: list[jsonl.Row]) -> str:
  """Returns the table with a line for each process; `indent` is much slower."""
  return json.dumps(rows).replace('}, {"role"', '},\n {"role"') + '\n'


def read_processes(path: str | os.PathLike) -> list[dict[str, Any]]:
  """The rows of processes.json. Raises MalformedLineError, OSError."""
  text = pathlib.Path(path).read_text(encoding='utf-8')
  try:
    rows = json.loads(text)
  except ValueError as e:
    raise jsonl.MalformedLineError(path, 1, f'not JSON: {e}') from e
  if not isinstance(rows, list) or not all(isinstance(x, dict) for x in rows):
    raise jsonl.MalformedLineError(path, 1, 'not a list of processes')
  return rows
