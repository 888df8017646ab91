"""A run in progress, read from its folder as it grows."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
import contextlib
import heapq
import os
import pathlib
import sys
from typing import Any

from diloco_jax import run_dir
from diloco_jax.telemetry import jsonl
from diloco_jax.telemetry import logs
from diloco_jax.telemetry import state_cache
from diloco_jax.telemetry.analysis import accounting
from diloco_jax.telemetry.analysis import contributions
from diloco_jax.telemetry.analysis import goodput
from diloco_jax.telemetry.analysis import sites
from diloco_jax.telemetry.analysis import totals
from diloco_jax.telemetry.event_log import tape_segments

Row = dict[str, Any]

TAPE = 'tape'  # The source of event log records, for `on_line`.
DECISIONS_MAX = 1000  # kept until taken; the oldest go first
RECENT = 240  # rows that rates are taken over
SAVE_EVERY = 20_000  # Lines between two saves of the view, after `catch_up`.

# What the tape says about the standing of an island.
STANDINGS = {
  'joined': 'live',
  'readmitted': 'live',
  'lapsed': 'lapsed',
  'left': 'left',
  'quarantined': 'quarantined',
}
# Decisions that people want to hear of one by one.
TOLD = (
  *STANDINGS, 'run_started', 'started_without', 'refused', 'hello_refused',
  'pace_warning', 'quorum_warning', 'draining', 'reopened', 'preempted',
  'finished', 'island_warning', 'data_plan', 'waiting_for_data', 'data_changed',
  'guards_upgraded',
)  # fmt: skip

_CACHE = state_cache.StateCache(
  accounting, contributions, goodput, sites, totals, sys.modules[__name__]
)
# The attributes of a `RunView` that follow from the lines it has read.
_STATE = (
  'islands', 'standing', 'incarnations', 'syncer_incarnation', 'syncer',
  'finished', 'totals', 'late', 'bad_lines', 'now_s', '_global_steps', '_up', '_down',
)  # fmt: skip


class RunView:
  """The newest of a run; `poll` reads what was written since the last one.

  Attributes:
    islands: island -> its latest metrics row.
    standing: island -> live, lapsed, left or quarantined, from the tape.
    incarnations: island -> the newest incarnation that joined.
    syncer_incarnation: the newest.
    syncer: the syncer's latest metrics row.
    finished: the tape's `finished` line, at the end of a run.
    totals: The sums over everything that has been read.
    late: How many refused contributions merely missed their round.
    bad_lines: whole lines that could not be read; they are skipped, since
      looking at a run must not end it.
    now_s: the newest time in any file.
    is_behind: the last poll has left lines that were there.
  """

  def __init__(
    self,
    workdir: str | os.PathLike,
    on_line: Callable[[str, Row], None] | None = None,
    piece_bytes: int | None = None,
    shards: int = 1,
  ) -> None:
    """Reads nothing yet.

    Args:
      workdir: the run folder.
      on_line: told of every line but the events of the tape, after the view
        knows it, and of where it stands: an island's index for its rows, else
        `TAPE`, `run_dir.SYNCER` or `run_dir.EVALUATOR`. Lines of another shard
        than the first have `shard`.
      piece_bytes: read by one poll of one file; None: as `LineTail` does.
      shards: of the syncer.
    """
    self.workdir = pathlib.Path(workdir)
    self._on_line = on_line
    self._piece_bytes = piece_bytes
    self.is_behind = False
    self.islands: dict[int, Row] = {}
    self.standing: dict[int, str] = {}
    self.incarnations: dict[int, int] = {}
    self.syncer_incarnation = 0
    self.syncer: Row | None = None
    self.finished: Row | None = None
    self.totals = totals.Totals()
    self.late = 0
    self.bad_lines = 0
    self.now_s = 0.0
    self._decisions: deque[Row] = deque(maxlen=DECISIONS_MAX)
    self._global_steps: deque[tuple[float, int]] = deque(maxlen=RECENT)
    self._up = [accounting.Counter() for _ in range(shards)]
    self._down = [accounting.Counter() for _ in range(shards)]
    self._paths = run_dir.RunDir(workdir)
    self._saves = False
    self._unsaved = 0  # Lines read since the view was saved.
    self._rewind()

  def _rewind(self) -> None:
    below = [self._paths.shard(x) for x in range(len(self._up))]
    self._tapes = [
      tape_segments.Tail(x.syncer_tape, self._piece_bytes) for x in below
    ]
    self._syncers = [self._tail(x.syncer_metrics) for x in below]
    self._evaluations = [
      self._tail(x)
      for x in (self._paths.evaluator_metrics, self._paths.site_metrics)
    ]
    self._islands: dict[int, jsonl.LineTail] = {}

  def _tails(self) -> dict[str, jsonl.LineTail]:
    """Returns the tail of every file, by its path in the run directory."""
    tails = (
      *self._tapes, *self._syncers, *self._evaluations, *self._islands.values()
    )  # fmt: skip
    return {str(x.path.relative_to(self.workdir)): x for x in tails}

  def _find_islands(self) -> None:
    for island, path in self._paths.island_metrics().items():
      if island not in self._islands:
        self._islands[island] = self._tail(path)

  def catch_up(self) -> None:
    """Reads a resumed run's past, starting where the last launcher saved it.

    From now on, the view is saved regularly. This is for the run's launcher, and
    must precede any `poll`.
    """
    self._saves = True
    self._restore()
    while self.poll():
      pass

  def _restore(self) -> None:
    saved = _CACHE.load(self._paths.progress, str(len(self._up)))
    if saved is None:
      return
    self._find_islands()
    tails = self._tails()
    try:
      fits = all(tails[name].seek(x) for name, x in saved.pop('tails').items())
    except (KeyError, OSError, jsonl.MalformedLineError):
      fits = False
    if fits:
      vars(self).update(saved)
    else:  # Some of the lines that it was computed from have been lost.
      self._rewind()
      self._unsaved = SAVE_EVERY

  def _save(self) -> None:
    state = {name: getattr(self, name) for name in _STATE}
    state['tails'] = {name: x.position() for name, x in self._tails().items()}
    _CACHE.save(self._paths.progress, str(len(self._up)), state)
    self._unsaved = 0

  def poll(self) -> bool:
    """Reads what is new; whether there was anything, or is more."""
    self._find_islands()
    found = False
    for shard, line in self._new_of(self._tapes):
      found = True
      if not isinstance(line.get('kind'), str):
        continue
      self.late += logs.is_routine(line)
      if shard:
        line = {**line, 'shard': shard}
      else:
        self._on_tape(line)
      # A damaged log may have lost the fragments' sizes.
      with contextlib.suppress(LookupError, TypeError):
        self.totals.on_tape(line)
      self._pass_on(TAPE, line)
    for island, tail in sorted(self._islands.items()):
      for _, row in self._new_of([tail]):
        found = True
        self._on_island(island, row)
        self._pass_on(str(island), row)
    for shard, row in self._new_of(self._syncers):
      found = True
      self._count_bytes(shard, row)
      if not shard:
        self._on_syncer(row)
        self._pass_on(run_dir.SYNCER, row)
    for _, row in self._new_of(self._evaluations):
      found = True
      if row.get('eval_loss') is not None:
        self.totals.on_evaluation(row)
        self._decisions.append({**row, 'kind': 'eval'})
        self._pass_on(run_dir.EVALUATOR, row)
    self.is_behind = any(tail.is_behind for tail in self._tails().values())
    if self._saves and self._unsaved >= SAVE_EVERY:
      self._save()
    return found or self.is_behind

  def _new_of(
    self, tails: Sequence[jsonl.LineTail]
  ) -> Iterator[tuple[int, Row]]:
    """(which file, line) for what is new in files of several shards.

    Oldest first, so that it is told as it happened; events are left out.
    """
    each = [
      [
        (row['t_s'], place, row)
        for raw in tail.poll()
        if (row := self._decoded(raw, tail)) is not None
      ]
      for place, tail in enumerate(tails)
    ]
    for _, place, row in heapq.merge(*each, key=lambda x: x[:2]):
      yield place, row

  def _tail(self, path: pathlib.Path) -> jsonl.LineTail:
    return jsonl.LineTail(path, self._piece_bytes)

  def _pass_on(self, source: str, line: Row) -> None:
    if self._on_line is not None:
      self._on_line(source, line)

  def take_decisions(self) -> list[Row]:
    """Tape lines worth telling since the last call, and evaluations."""
    taken = list(self._decisions)
    self._decisions.clear()
    return taken

  # Figures made of several rows.

  @property
  def merges(self) -> int:
    return self.totals.merges

  @property
  def refused(self) -> int:
    return sum(self.totals.refusals.values())

  @property
  def steps_done(self) -> int:
    return self.totals.steps

  @property
  def evaluation(self) -> Row | None:
    return self.totals.evaluation or None

  @property
  def timing(self) -> goodput.Goodput:
    return self.totals.timing

  @property
  def bytes_up(self) -> float | None:
    return _sum(self._up)

  @property
  def bytes_down(self) -> float | None:
    return _sum(self._down)

  @property
  def global_step(self) -> int | None:
    steps = [row.get('global_step') for row in (self.syncer, self.finished)
             if row is not None]  # fmt: skip
    known = [step for step in steps if step is not None]
    return max(known) if known else None

  def goodput(self, islands: int = 0, floor_s: float = 0.0) -> float | None:
    """Returns the goodput so far."""
    del islands, floor_s  # Callers of 0.1.0 pass what the logs now provide.
    return self.timing.totals().goodput

  def length(self, steps: int) -> int:
    """Returns the syncer's estimate with `data.epochs`, and otherwise `steps`."""
    return (self.syncer or {}).get('steps', steps)

  def left_s(self, steps: int) -> float | None:
    """Seconds until `steps` global steps at the present pace."""
    if len(self._global_steps) < 2:
      return None
    (_, first), (t1, last) = self._global_steps[0], self._global_steps[-1]
    # While islands compile the step stands, which says nothing of the pace.
    t0 = max(t for t, step in self._global_steps if step == first)
    if last <= first or t1 <= t0:
      return None
    return max(0, self.length(steps) - last) * (t1 - t0) / (last - first)

  # One line each.

  def _decoded(self, raw: bytes, tail: jsonl.LineTail) -> Row | None:
    self._unsaved += 1
    try:
      row = jsonl.decode_line(raw, tail.path, 0)
    except jsonl.MalformedLineError:
      row = {}
    t_s = row.get('t_s')
    if isinstance(t_s, bool) or not isinstance(t_s, (int, float)):
      self.bad_lines += 1
      return None
    self.now_s = max(self.now_s, t_s)
    return row

  def _on_tape(self, line: Row) -> None:
    kind = line['kind']
    if kind in STANDINGS and isinstance(line.get('island'), int):
      if line['island'] >= 0:  # evaluators have negative indices
        self.standing[line['island']] = STANDINGS[kind]
        # One that lapsed while it joined is only ever readmitted.
        if kind in ('joined', 'readmitted'):
          self.incarnations[line['island']] = line['incarnation']
    elif kind == 'run_started':
      self.syncer_incarnation = line['incarnation']
      if line.get('one_program'):  # Its islands never join or leave.
        self.standing = dict.fromkeys(range(line['islands']), 'live')
        self.incarnations = dict.fromkeys(self.standing, line['incarnation'])
    elif kind == 'finished':
      self.finished = line
    if kind in TOLD and not logs.is_routine(line):
      self._decisions.append(line)

  def _on_island(self, island: int, row: Row) -> None:
    before = self.islands.get(island, {})
    if not accounting.steps_of(row):
      # A row about a state knows no loss: show the last one.
      row = {**row, 'loss': before.get('loss')}
    self.islands[island] = row
    self.totals.on_row(island, row)

  def _count_bytes(self, shard: int, row: Row) -> None:
    self._up[shard].add(row.get('bytes_up'))
    self._down[shard].add(row.get('bytes_down'))

  def _on_syncer(self, row: Row) -> None:
    self.syncer = row
    if row.get('global_step') is not None:
      self._global_steps.append((row['t_s'], row['global_step']))


def _sum(counters: Iterable[accounting.Counter]) -> float | None:
  """None before the first value of all."""
  known = [x.total for x in counters if x.total is not None]
  return sum(known) if known else None
