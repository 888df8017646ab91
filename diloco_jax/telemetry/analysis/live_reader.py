"""A run in progress, read from its folder as it grows."""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
import contextlib
import functools
import math
import os
import pathlib
import sys
import time
from typing import Any

from absl import logging

from diloco_jax import run_dir
from diloco_jax.host.fs import deferred
from diloco_jax.protocol import messages
from diloco_jax.protocol import sample_ranges
from diloco_jax.telemetry import jsonl
from diloco_jax.telemetry import logs
from diloco_jax.telemetry import samples
from diloco_jax.telemetry import state_cache
from diloco_jax.telemetry.analysis import accounting
from diloco_jax.telemetry.analysis import contributions
from diloco_jax.telemetry.analysis import faults
from diloco_jax.telemetry.analysis import goodput
from diloco_jax.telemetry.analysis import history
from diloco_jax.telemetry.analysis import live_islands
from diloco_jax.telemetry.analysis import sites
from diloco_jax.telemetry.analysis import sketches
from diloco_jax.telemetry.analysis import totals
from diloco_jax.telemetry.analysis import vacancies
from diloco_jax.telemetry.display import preparation
from diloco_jax.telemetry.event_log import shards as shards_lib
from diloco_jax.telemetry.event_log import tape_segments

Row = dict[str, Any]

DECISIONS_MAX = 1000  # kept until taken; the oldest go first
RECENT = 240  # rows that rates are taken over
SAVE_EVERY = 20_000  # The new lines from which a reader updates the cache.
FAR_BEHIND_BYTES = 32 << 20  # `keep_up` reads no more than this.
_SAVE_EVERY_S = 30.0  # A rebuild that is interrupted continues from there.
_PIECE_BYTES = 1 << 19  # Of one file; its parsed lines are in memory at once.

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
  'checkpoint_unused',
  'pace_warning', 'quorum_warning', 'draining', 'reopened', 'preempted',
  'finished', 'island_warning', 'data_plan', 'waiting_for_data', 'data_changed',
  'reference_raised', 'fragment_stalled', 'parts_vacant',
)  # fmt: skip

_CACHE = state_cache.StateCache(
  accounting, contributions, faults, goodput, history, live_islands, messages,
  sample_ranges, samples, shards_lib, sites, sketches, totals, vacancies,
  sys.modules[__name__],
)  # fmt: skip
# The attributes of a `RunView` that follow from the lines it has read.
_STATE = (
  'islands', 'standing', 'incarnations', 'syncer_incarnation', 'syncer',
  'finished', 'history', 'late', 'bad_lines', 'damaged', 'now_s', '_global_steps',
  '_held',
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
    history: The totals and curves of everything that has been read.
    is_partial: Whether `keep_up` has skipped lines. `history` is then empty.
    damaged: The files that have `bad_lines`, relative to the run directory.
    late: How many refused contributions merely missed their round.
    bad_lines: whole lines that could not be read; they are skipped, since
      looking at a run must not end it.
    now_s: the newest time in any file.
    is_behind: the last poll has left lines that were there.
  """

  def __init__(
    self,
    workdir: str | os.PathLike,
    piece_bytes: int | None = None,
    shards: int = 1,
  ) -> None:
    """Reads nothing yet.

    Args:
      workdir: the run folder.
      piece_bytes: read by one poll of one file; None: a default.
      shards: of the syncer.
    """
    self.workdir = pathlib.Path(workdir)
    self._piece_bytes = piece_bytes or min(_PIECE_BYTES, jsonl.POLL_BYTES_MAX)
    self._shards = shards
    self._paths = run_dir.RunDir(workdir)
    self._decisions: deque[Row] = deque(maxlen=DECISIONS_MAX)
    self._told_s = -math.inf  # Decisions up to this time are not repeated.
    self._cache_seen: int | None = None  # Its modification time.
    self._keeps_up = False
    self._rewind()

  def _rewind(self) -> None:
    self.is_behind = False
    self.is_partial = False
    self.islands: dict[int, Row] = {}
    self.standing: dict[int, str] = {}
    self.incarnations: dict[int, int] = {}
    self.syncer_incarnation = 0
    self.syncer: Row | None = None
    self.finished: Row | None = None
    self.history = history.History(self._shards)
    self.damaged: set[str] = set()
    self.late = 0
    self.bad_lines = 0
    self.now_s = 0.0
    self._global_steps: deque[tuple[float, int]] = deque(maxlen=RECENT)
    # By file, the lines that wait for earlier ones of another shard.
    self._held: dict[str, list[Row]] = {}
    self._unsaved = 0  # Lines read since the view was saved.
    below = [self._paths.shard(x) for x in range(self._shards)]
    self._tapes = [
      tape_segments.Tail(x.syncer_tape, self._piece_bytes) for x in below
    ]
    self._syncers = [self._tail(x.syncer_metrics) for x in below]
    self._evaluations = [
      self._tail(x)
      for x in (self._paths.evaluator_metrics, self._paths.site_metrics)
    ]
    self._islands = {
      k: self._tail(x) for k, x in self._paths.island_metrics().items()
    }

  def _name(self, tail: jsonl.LineTail) -> str:
    return str(tail.path.relative_to(self.workdir))

  def _tails(self) -> dict[str, jsonl.LineTail]:
    """Returns the tail of every file, by its path in the run directory."""
    tails = (
      *self._tapes, *self._syncers, *self._evaluations, *self._islands.values()
    )  # fmt: skip
    return {self._name(x): x for x in tails}

  def _find_islands(self) -> None:
    for island, path in self._paths.island_metrics().items():
      if island not in self._islands:
        self._islands[island] = self._tail(path)
      elif self._islands[island].path != path:
        # The island's own rows replace those that the syncer wrote for it.
        self._restore()
        return

  def unread_bytes(self) -> int:
    """Returns about how much of the logs is left, as it was written."""
    return sum(x.unread_bytes() for x in self._tails().values())

  def catch_up(self, *, saves: bool = True) -> None:
    """Reads everything, starting from the cache, and shows long progress.

    Args:
      saves: Whether to update the cache.
    """
    if not self.history.lines or self.unread_bytes() > FAR_BEHIND_BYTES:
      self._restore()
    total = self.unread_bytes()
    saved_at = time.monotonic()
    with contextlib.closing(preparation.Bar(sys.stderr)) as bar:
      while self._read() and self.is_behind:
        if total > FAR_BEHIND_BYTES:
          bar.update(
            'summarizing the logs',
            max(0, total - self.unread_bytes()),
            total,
            None,
          )
        if saves and time.monotonic() - saved_at >= _SAVE_EVERY_S:
          self.save()
          saved_at = time.monotonic()
    if saves and self._unsaved >= SAVE_EVERY:
      self.save()

  def keep_up(self) -> bool:
    """Reaches the present in bounded time, and returns whether lines were new.

    If neither this view nor the cache is near the end of the logs, the view
    skips there. It is then partial until another process has updated the cache.
    From now on, `poll` does the same.
    """
    self._find_islands()
    is_first = not self._keeps_up
    self._keeps_up = True
    try:
      is_far = self.unread_bytes() > FAR_BEHIND_BYTES
      if is_first or is_far or (self.is_partial and self._is_cache_near()):
        self._restore()
        if self.unread_bytes() > FAR_BEHIND_BYTES:
          self._skip()
      found = self._read()
      while self.is_behind:
        self._read()
    except deferred.UnavailableError:
      self._skip()
      return False
    return found

  def _is_cache_near(self) -> bool:
    """Returns whether a new cache has appeared that is almost up to date."""
    with contextlib.suppress(OSError):
      if (
        changed := self._paths.progress.stat().st_mtime_ns
      ) != self._cache_seen:
        self._cache_seen = changed
        other = RunView(self.workdir, shards=self._shards)
        other._restore()
        return other.unread_bytes() <= FAR_BEHIND_BYTES
    return False

  def _skip(self) -> None:
    self._rewind()
    self.is_partial = True
    for tail in self._tails().values():
      with contextlib.suppress(OSError, jsonl.MalformedLineError):
        tail.skip(keep=1)

  def _restore(self) -> None:
    """Continues from the cache, or from the start if that does not fit the logs."""
    if self.now_s:
      self._told_s = max(self._told_s, self.now_s)
    self._rewind()
    saved = _CACHE.load(self._paths.progress, str(self._shards))
    if saved is None:
      return
    tails = self._tails()
    try:
      fits = all(tails[name].seek(x) for name, x in saved.pop('tails').items())
    except deferred.UnavailableError:
      raise  # The cache may well be right.
    except (KeyError, OSError, jsonl.MalformedLineError):
      fits = False
    if fits:
      vars(self).update(saved)
    else:  # Some of the lines that it was computed from have been lost.
      self._rewind()
      self._unsaved = SAVE_EVERY

  def save(self) -> None:
    """Replaces the cache with the state of this view."""
    assert not self.is_partial
    state = {name: getattr(self, name) for name in _STATE}
    state['tails'] = {name: x.position() for name, x in self._tails().items()}
    _CACHE.save(self._paths.progress, str(self._shards), state)
    self._unsaved = 0

  def site_losses(self) -> sites.Sites:
    """Returns the sites' evaluations, without reading any other log."""
    if self._evaluations[1].unread_bytes() > _PIECE_BYTES:
      self._restore()
    while rows := self._rows(self._evaluations[1]):
      for row in rows:
        self._fold(self.history.on_evaluation, row)
    return self.totals.sites

  def poll(self) -> bool:
    """Reads what is new; whether there was anything, or is more."""
    return self.keep_up() if self._keeps_up else self._read()

  def _read(self) -> bool:
    if not self._keeps_up:
      self._find_islands()
    before = self._unsaved
    for shard, line in self._new_of(self._tapes):
      self.late += logs.is_routine(line)
      if shard:
        line = {**line, 'shard': shard}
      else:
        self._on_tape(line)
      self._fold(self.history.on_tape, line)
    # The event log comes first, because it says when each island joined.
    if not any(x.is_behind for x in self._tapes):
      self._read_metrics()
    self.is_behind = any(tail.is_behind for tail in self._tails().values())
    return self._unsaved > before or self.is_behind

  def _read_metrics(self) -> None:
    for island, tail in sorted(self._islands.items()):
      add = functools.partial(self.history.on_row, island)
      for row in self._rows(tail):
        self._on_island(island, row)
        self._fold(add, row)
    for shard, row in self._new_of(self._syncers):
      self._fold(functools.partial(self.history.on_syncer, shard), row)
      if not shard:
        self._on_syncer(row)
    for _, row in self._new_of(self._evaluations):
      self._fold(self.history.on_evaluation, row)
      if row.get('eval_loss') is not None:
        self._tell({**row, 'kind': 'eval'})

  def _fold(self, add: Callable[[Row], None], row: Row) -> None:
    try:
      if not self.is_partial:
        add(row)
    except (LookupError, TypeError, ValueError, AssertionError):
      # A damaged log may have lost a line that this one depends on.
      logging.debug('A line does not fit the log: %s', row, exc_info=True)

  def _rows(self, tail: jsonl.LineTail) -> list[Row]:
    try:
      lines = tail.poll()
    except deferred.UnavailableError:
      raise
    except OSError:
      self.damaged.add(self._name(tail))
      return []
    return [x for raw in lines if (x := self._decoded(raw, tail)) is not None]

  def _new_of(
    self, tails: Sequence[jsonl.LineTail]
  ) -> Iterator[tuple[int, Row]]:
    """(which file, line) for what is new in files of several shards.

    Oldest first, so that it is told as it happened; events are left out.
    """
    names = [self._name(x) for x in tails]
    each = []
    for name, tail in zip(names, tails, strict=True):
      if name in self._held:
        tail.is_behind = True  # It is not known what follows those lines.
      each.append(deque(self._held.pop(name, None) or self._rows(tail)))
    while any(each) and all(
      x or not y.is_behind for x, y in zip(each, tails, strict=True)
    ):
      _, first = min((x[0]['t_s'], k) for k, x in enumerate(each) if x)
      yield first, each[first].popleft()
    self._held |= {k: list(x) for k, x in zip(names, each, strict=True) if x}

  def _tell(self, line: Row) -> None:
    if line['t_s'] > self._told_s:
      self._decisions.append(line)

  def _tail(self, path: pathlib.Path) -> jsonl.LineTail:
    return jsonl.LineTail(path, self._piece_bytes)

  def take_decisions(self) -> list[Row]:
    """Tape lines worth telling since the last call, and evaluations."""
    taken = list(self._decisions)
    self._decisions.clear()
    return taken

  # Figures made of several rows.

  @property
  def totals(self) -> totals.Totals:
    return self.history.totals

  @property
  def merges(self) -> int:
    if self.is_partial:
      return (self.syncer or {}).get('merges', 0) * self._shards
    return self.totals.merges

  @property
  def refused(self) -> int:
    return sum(self.totals.refusals.values())

  @property
  def evaluation(self) -> Row | None:
    row = self.totals.evaluation
    return None if row.get('eval_loss') is None else row

  @property
  def timing(self) -> goodput.Goodput:
    return self.totals.timing

  @property
  def bytes_up(self) -> float | None:
    return self.history.traffic('bytes_up')

  @property
  def bytes_down(self) -> float | None:
    return self.history.traffic('bytes_down')

  @property
  def global_step(self) -> int | None:
    # A run that has resumed since it finished may have gone back.
    finished = self.finished if self.history.ending else None
    steps = [row.get('global_step') for row in (self.syncer, finished)
             if row is not None]  # fmt: skip
    known = [step for step in steps if step is not None]
    return max(known) if known else None

  def goodput(self) -> float | None:
    """Returns the goodput so far."""
    return self.timing.totals().goodput

  def has_trained(self, island: int) -> bool:
    """Returns whether any incarnation of an island has finished a step."""
    if island in self.history.islands:
      return self.history.islands[island].steps > 0
    return self.is_partial and island in self.islands

  def length(self, steps: int) -> int:
    """Returns the syncer's estimate with `data.epochs`, and otherwise `steps`."""
    return (self.syncer or {}).get('steps', steps)

  def left_s(self, steps: int) -> float | None:
    """Returns the seconds until the first budget ends, at the present pace."""
    end_step = (self.syncer or {}).get('end_step', self.length(steps))
    if end_step is None or len(self._global_steps) < 2:
      return None
    (_, first), (t1, last) = self._global_steps[0], self._global_steps[-1]
    # While islands compile the step stands, which says nothing of the pace.
    t0 = max(t for t, step in self._global_steps if step == first)
    if last <= first or t1 <= t0:
      return None
    return max(0, end_step - last) * (t1 - t0) / (last - first)

  # One line each.

  def _decoded(self, raw: bytes, tail: jsonl.LineTail) -> Row | None:
    self._unsaved += 1
    try:
      row = jsonl.decode_line(raw, tail.path, 0)
    except jsonl.MalformedLineError:
      row = {}
    t_s = row.get('t_s')
    lacks_kind = tail in self._tapes and not isinstance(row.get('kind'), str)
    if type(t_s) not in (int, float) or lacks_kind:
      self.damaged.add(self._name(tail))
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
      self._tell(line)

  def _on_island(self, island: int, row: Row) -> None:
    before = self.islands.get(island, {})
    if not accounting.steps_of(row):
      # A row about a state knows no loss: show the last one.
      row = {**row, 'loss': before.get('loss')}
    self.islands[island] = row

  def _on_syncer(self, row: Row) -> None:
    self.syncer = row
    if self.is_partial:
      self.standing = (
        dict.fromkeys(row.get('members', self.islands), 'live') | self.standing
      )
    if row.get('global_step') is not None:
      self._global_steps.append((row['t_s'], row['global_step']))
