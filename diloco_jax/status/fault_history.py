"""The faults of a live run, found again when its logs or processes change."""

import pathlib
from typing import Any

from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry import jsonl
from diloco_jax.telemetry import process_table
from diloco_jax.telemetry.analysis import faults

Row = dict[str, Any]


class Evidence:
  """Combines a `faults.Finder` with the run's process table."""

  def __init__(self, workdir: pathlib.Path) -> None:
    self._workdir = workdir
    self._table_at: int | None = None  # when processes.json was changed
    self._found_from: object = None
    self.finder = faults.Finder()
    self.processes: list[Row] = []
    self.faults: list[faults.Fault] = []

  def poll(self) -> None:
    """Finds the faults again if anything has changed."""
    self._read_processes()
    inputs = self.finder.changes, self._table_at
    if inputs != self._found_from:
      self._found_from = inputs
      syncers = {x['index'] for x in self.processes if x['role'] == 'syncer'}
      self.faults = self.finder.find(self.processes, len(syncers))

  def _read_processes(self) -> None:
    path = RunDir(self._workdir).processes
    try:
      changed_at = path.stat().st_mtime_ns
      if changed_at != self._table_at:
        self.processes = process_table.read_processes(path)
        self._table_at = changed_at
    except (OSError, jsonl.MalformedLineError):
      return  # not there yet, or not whole
