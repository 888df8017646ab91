"""What faults are told from, without the rest of a long run."""

from collections import deque
import operator
import pathlib
import time
from typing import Any

from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry import jsonl
from diloco_jax.telemetry import process_table
from diloco_jax.telemetry.analysis import accounting
from diloco_jax.telemetry.analysis import faults
from diloco_jax.telemetry.analysis import reader
from diloco_jax.telemetry.event_log import tape_records

Row = dict[str, Any]

LINES_MAX = 20_000  # of the tape, and rows of an island; the oldest go first
ABOUT = ('joined', 'readmitted', 'lapsed', 'left', 'finished', 'preempted')
COST_SHARE = 0.005  # of a core, for reckoning again and again
LEASE_S = 15.0  # where the configuration does not say


class Evidence:
  """Keeps of tape and rows what `faults.find` needs, and asks it.

  Of merges only the first after each return matters; of an island's steps
  only the ends of pauses, and one now and then in between.
  """

  def __init__(self, workdir: pathlib.Path, lease_s: float = LEASE_S) -> None:
    self._workdir = workdir
    self._sparse_s = lease_s / 4
    self._tapes: dict[int, deque[Row]] = {}  # of each shard of the syncer
    self._rows: dict[int, deque[Row]] = {}
    self._newest: dict[int, Row] = {}  # stepping rows, kept or not
    self._waiting: set[str] = set()  # who is back and in no merge yet
    self._before: dict[int, Row] = {}  # the newest line of each shard
    self._table_at: int | None = None  # when processes.json was changed
    self._changed = False
    self._due = 0.0
    self.processes: list[Row] = []
    self.faults: list[faults.Fault] = []

  def on_tape(self, line: Row) -> None:
    """A decision of the syncer, or of its shard `shard`."""
    kind, shard = line['kind'], line.get('shard', 0)
    syncer = f'syncer {shard}'
    if kind == 'run_started':
      if shard in self._before:
        # The last thing said before a restart tells when the death was.
        stub = {'t_s': self._before[shard]['t_s'], 'kind': 'before'}
        self._keep(shard, stub)
      self._waiting.add(syncer)
      self._keep(shard, line)
    elif kind in ABOUT and not shard:  # who is there, the first one tells
      if kind in ('joined', 'readmitted'):
        self._waiting.add(f'island {line["island"]}')
      self._keep(shard, line)
    elif kind == 'merge' and self._waiting:
      inside = {syncer, *(f'island {x[0]}' for x in line['inputs'])}
      if self._waiting & inside:
        self._waiting -= inside
        self._keep(shard, line)
    if (
      kind != tape_records.MACHINE
    ):  # A restarted syncer writes this line first.
      self._before[shard] = line

  def _keep(self, shard: int, line: Row) -> None:
    self._tapes.setdefault(shard, deque(maxlen=LINES_MAX)).append(line)
    self._changed = True

  def on_row(self, island: int, row: Row) -> None:
    """A metrics row of an island."""
    if not accounting.steps_of(row):
      return
    kept = self._rows.setdefault(island, deque(maxlen=LINES_MAX))
    slim = {key: row.get(key) for key in ('t_s', 'incarnation', 'steps')}
    last = self._newest.get(island)
    is_pause = last is not None and (
      last['incarnation'] != slim['incarnation']
      or slim['t_s'] - last['t_s'] > self._sparse_s
    )
    if is_pause and kept[-1] is not last:
      kept.append(last)
    if is_pause or not kept or slim['t_s'] - kept[-1]['t_s'] > self._sparse_s:
      kept.append(slim)
    self._newest[island] = slim

  def poll(self) -> None:
    """Reckon again, if anything has changed and it is not too costly."""
    self._read_processes()
    began = time.monotonic()
    if not self._changed or began < self._due:
      return
    self._changed = False
    self.faults = faults.find(self._folder())
    took = time.monotonic() - began
    self._due = began + took / COST_SHARE

  def _read_processes(self) -> None:
    path = RunDir(self._workdir).processes
    try:
      changed_at = path.stat().st_mtime_ns
      if changed_at != self._table_at:
        self.processes = process_table.read_processes(path)
        self._table_at = changed_at
        self._changed = True
    except (OSError, jsonl.MalformedLineError):
      return  # not there yet, or not whole

  def _folder(self) -> reader.RunFolder:
    tapes = [list(self._tapes[shard]) for shard in sorted(self._tapes)]
    first, *others = tapes or [[]]
    merges = [x for tape in others for x in tape if x['kind'] == 'merge']
    return reader.RunFolder(
      workdir=self._workdir,
      config={},
      config_hash='',
      tape=sorted(first + merges, key=operator.itemgetter('t_s')),
      islands={
        island: [*rows, self._newest[island]]
        for island, rows in self._rows.items()
      },
      syncer=[],
      evaluator=[],
      processes=self.processes,
      missing=(),
      problems=(),
      shard_tapes=tuple(tapes) if others else (),
    )
