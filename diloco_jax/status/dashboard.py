"""The data behind the status page: islands, rounds and curves."""

from collections import deque
from collections.abc import Callable, Mapping
import itertools
import json
import pathlib
import secrets
import shlex
import threading
import time
from typing import Any

from diloco_jax import run_dir
from diloco_jax.protocol import messages
from diloco_jax.protocol.syncer import speeds
from diloco_jax.run_dir import RunDir
from diloco_jax.status.fault_history import LEASE_S
from diloco_jax.status.fault_history import Evidence
from diloco_jax.telemetry import logs
from diloco_jax.telemetry import participants
from diloco_jax.telemetry.analysis import live_reader
from diloco_jax.telemetry.analysis import sites
from diloco_jax.telemetry.analysis import summary as summary_lib
from diloco_jax.telemetry.analysis.live_reader import RunView
from diloco_jax.telemetry.event_log import shards

POINTS_MAX = 400  # kept; then two become one
Values = tuple[float | None, ...]


class Curve:
  """Values over time, one point for each slot of time.

  When there are too many points, neighbours are put together and slots become
  twice as long. Points are numbered, so that a reader can ask for new ones.
  """

  def __init__(self, *, keeps_last: bool = False) -> None:
    """`keeps_last`: a slot has its last values, for totals; else the means."""
    self._keeps_last = keeps_last
    self._slot_s = 1.0
    self._until_s = -1.0  # end of the open slot
    self._open: list[tuple[float, Values]] = []
    self._points: list[tuple[int, float, Values]] = []

  def add(self, t_s: float, *values: float | None, number: int) -> None:
    """One more reading.

    Args:
      t_s: seconds since the run's start.
      values: as many as before; None where unknown.
      number: of the point that this reading may complete; it only grows.
    """
    if self._open and t_s >= self._until_s:
      self.close_slot(number)
    if not self._open:
      self._until_s = t_s + self._slot_s
    self._open.append((t_s, values))

  def close_slot(self, number: int) -> None:
    """Make a point of what is there: nothing more may come."""
    if not self._open:
      return
    times, values = zip(*self._open, strict=True)
    self._points.append((number, times[-1], self._folded(values)))
    self._open = []
    if len(self._points) > POINTS_MAX:
      self._halve()

  def since(self, number: int) -> list[list[Any]]:
    """[t_s, *values] of every point with a larger number."""
    first = len(self._points)
    while first and self._points[first - 1][0] > number:
      first -= 1
    return [[round(t_s, 2), *values] for _, t_s, values in self._points[first:]]

  def _folded(self, readings: tuple[Values, ...]) -> Values:
    if self._keeps_last:
      return readings[-1]
    columns = zip(*readings, strict=True)
    return tuple(_mean([x for x in column if x is not None])
                 for column in columns)  # fmt: skip

  def _halve(self) -> None:
    self._slot_s *= 2
    halves = itertools.zip_longest(self._points[::2], self._points[1::2])
    self._points = [
      one if two is None else (*two[:2], self._folded((one[2], two[2])))
      for one, two in halves
    ]


def _mean(values: list[float]) -> float | None:
  if not values:
    return None
  return float(f'{sum(values) / len(values):.6g}')  # no more is drawn


Row = dict[str, Any]

ROUNDS_MAX = 50  # told one by one
FAULTS_MAX = 50
PIECE_BYTES = 1 << 19  # of each file, at most, for one answer
FRESH_S = 0.4  # readers that come sooner get what was read for another one

# Events that the page shows beside the island that they concern.
_BLAMED = (*live_reader.STANDINGS, 'refused')


class Board:
  """One run, for any number of readers.

  It reads nothing until somebody asks, and then only what is new. Safe to
  call from several threads.
  """

  def __init__(
    self,
    workdir: pathlib.Path,
    look: Callable[[], Mapping[int, Row]] | None = None,
    name: str = '',
  ) -> None:
    """Opens nothing yet.

    Args:
      workdir: the run folder.
      look: newest rows by island, from whoever knows islands that write their
        metrics elsewhere.
      name: what people call the folder; '': its path.
    """
    self._workdir = workdir
    self._name = name or str(workdir)
    self._look = look
    self._lock = threading.Lock()
    self._epoch = secrets.token_hex(4)  # cursors of other boards are void
    self._number = 0  # of the newest poll
    self._polled_at = -FRESH_S
    self._config: Row | None = None
    self._view: RunView | None = None
    self._behind = False
    self._reasons: dict[int, tuple[float, str]] = {}
    self._rounds: deque[tuple[int, Row]] = deque(maxlen=ROUNDS_MAX)
    self._curves: dict[str, Curve] = {}

  def read(self, cursor: str = '') -> Row:
    """What there is to say, as JSON values.

    Args:
      cursor: of an earlier answer: curves and rounds begin after it, and the
        configuration is left out. '' or one that is not known: everything.
    """
    with self._lock:
      answer = self._latest()
      epoch, _, number = cursor.partition('.')
      # No cursor of ours is longer, and huge numbers take long to read.
      whole = epoch != self._epoch or not number[:16].isdecimal()
      since = -1 if whole else int(number[:16])
      answer |= {
        'cursor': f'{self._epoch}.{self._number}',
        'whole': whole,
        'faults': [x._asdict() for x in self._evidence.faults[-FAULTS_MAX:]],
        'rounds': [row for number, row in self._rounds if number > since],
        'curves': {
          name: points
          for name, curve in sorted(self._curves.items())
          if (points := curve.since(since))
        },
      }
      if whole:
        answer['config'] = self._config
      return answer

  def latest(self) -> Row:
    """What stands now: the run, its figures and its islands."""
    with self._lock:
      return self._latest()

  def _latest(self) -> Row:
    self._poll()
    return {
      'behind': self._behind,
      'run': self._run(),
      'figures': self._figures_now(),
      'islands': self._islands(),
    }

  # Reading.

  def _begin(self) -> None:
    self._config = _read_config(self._workdir)
    lease_s = self._setting('sync.limits.lease_s') or LEASE_S
    self._evidence = Evidence(self._workdir, lease_s)
    self._view = RunView(
      self._workdir,
      on_line=self._on_line,
      piece_bytes=PIECE_BYTES,
      shards=self._setting('sync.shards') or 1,
    )

  def _poll(self) -> None:
    if time.monotonic() - self._polled_at < FRESH_S and not self._behind:
      return
    if self._view is None:
      self._begin()
    assert self._view is not None
    self._number += 1
    self._view.poll()
    self._behind = self._view.is_behind
    if self._view.totals.status != 'running' and not self._behind:
      for curve in self._curves.values():
        curve.close_slot(self._number)
    self._evidence.poll()
    self._polled_at = time.monotonic()

  def _on_line(self, source: str, line: Row) -> None:
    t_s = line['t_s']
    if source == live_reader.TAPE:
      self._on_tape(line)
    elif source == run_dir.SYNCER:
      view = self._view
      assert view is not None
      self._add('traffic', t_s, view.bytes_up, view.bytes_down, last=True)
      self._add('counts', t_s, line.get('live'), line.get('participating'))
    elif 'site' in line:
      name = f'site/{line["island"]}'
      self._add(name, t_s, line.get(sites.LOSS))
      self._curves[name].close_slot(self._number)
    elif source == run_dir.EVALUATOR:
      self._add('held_out', t_s, line.get('eval_loss'))
    else:
      island = int(source)
      self._evidence.on_row(island, line)
      if line.get('loss') is not None:
        self._add(f'loss/{island}', t_s, line['loss'])

  def _on_tape(self, line: Row) -> None:
    self._evidence.on_tape(line)
    kind, t_s, shard = line['kind'], line['t_s'], line.get('shard', 0)
    if shard and kind not in shards.OF_FRAGMENTS:
      return  # who is in the run, the first one tells
    if kind in _BLAMED and not logs.is_routine(line):
      event = logs.SENTENCES[kind](line).removeprefix(
        f'island {line["island"]}'
      )
      self._blame(line['island'], t_s, event.lstrip(': '))
    elif kind == 'merge':
      self._add('committed', t_s, len(line['inputs']))
    elif kind == 'round_closed':
      for island, why in line['left_out']:
        if why not in (*messages.UNJUDGED, 'no_steps'):
          self._blame(island, t_s, f'excluded from a round: {why}')
      row = {
        key: line.get(key)
        for key in ('t_s', 'round', 'fragment', 'reason', 'contributed',
                    'members', 'left_out', 'duration_s')
      }  # fmt: skip
      row = shards.in_whole(row, shard, self._setting('sync.shards') or 1)
      self._rounds.append((self._number, row))

  def _blame(self, island: int, t_s: float, reason: str) -> None:
    """The newest reason is kept, whichever shard's file is read first."""
    if t_s >= self._reasons.get(island, (t_s, ''))[0]:
      self._reasons[island] = (t_s, reason)

  def _add(
    self, name: str, t_s: float, *values: float | None, last: bool = False
  ) -> None:
    if name not in self._curves:
      self._curves[name] = Curve(keeps_last=last)
    self._curves[name].add(t_s, *values, number=self._number)

  # Telling.

  def _setting(self, path: str) -> Any:
    value: Any = self._config
    for name in path.split('.'):
      value = value.get(name) if isinstance(value, dict) else None
    return value

  def _run(self) -> Row:
    assert self._view is not None
    syncer = self._view.syncer or {}
    steps = self._view.length(self._setting('steps'))
    events = None
    if self._setting('metrics.tensorboard'):
      path = shlex.quote(str(RunDir(self._name).tensorboard_of('')))
      events = f'tensorboard --logdir={path}'
    return {
      'name': self._name,
      'preset': self._setting('preset'),
      'islands': self._setting('islands'),
      'steps': steps,
      'period': self._setting('sync.period'),
      'period_reached': summary_lib.stored_value(self._workdir, 'effective_h')
      or syncer.get('period_steps'),
      'global_step': self._view.global_step,
      'now_s': self._view.now_s,
      'left_s': None if steps is None else self._view.left_s(steps),
      'bad_lines': self._view.bad_lines,
      'tensorboard': events,
    }

  def _figures_now(self) -> Row:
    assert self._view is not None
    figures = self._view.totals.values()
    return {
      **figures,
      **self._view.timing.totals()._asdict(),
      'status': summary_lib.stored_value(self._workdir, 'status')
      or figures['status'],
      'bytes_up': self._view.bytes_up,
      'bytes_down': self._view.bytes_down,
      'faults': len(self._evidence.faults),
    }

  def _islands(self) -> list[Row]:
    assert self._view is not None
    view = self._view
    rows = {**(self._look() if self._look is not None else {}), **view.islands}
    worth = {x['island']: x for x in view.totals.contributions.rows()}
    for site in view.totals.sites.rows(view.workdir):
      for island in site['islands']:
        losses = {k: site[k] for k in ('first_eval_loss', 'eval_loss')}
        worth[island] = worth.get(island, {}) | losses
    told = []
    for island in sorted(rows.keys() | view.standing.keys()):
      row = rows.get(island, {})
      standing = view.standing.get(island, 'joining')
      usual_s = (row.get('step_time_s') or 0) * (row.get('steps') or 1)
      if usual_s and view.now_s - row['t_s'] > max(speeds.HANG_S, 3 * usual_s):
        row = {**row, 'state': 'paused', 'tokens_per_s': None}
      age_s = row.get('anchors_age_s')
      if age_s is not None:  # it was that old when the row was written
        age_s = round(age_s + view.now_s - row['t_s'], 1)
      reason_s, reason = self._reasons.get(island, (None, ''))
      told.append(
        {
          'island': island,
          'incarnation': view.incarnations.get(island),
          'up': int(standing == 'live'),
          'state': row.get('state') if standing == 'live' else standing,
          'step': row.get('step'),
          'loss': row.get('loss'),
          'tokens_per_s': row.get('tokens_per_s'),
          'mfu': row.get('mfu'),
          'anchors_age_s': age_s,
          'reason': reason,
          'reason_s': reason_s,
          **worth.get(island, {}),
        }
      )
    return participants.named(told, view.workdir)


def _read_config(workdir: pathlib.Path) -> Row:
  """The settings of a run; {} where there is no file that can be read."""
  try:
    text = RunDir(workdir).config.read_text(encoding='utf-8')
    config = json.loads(text)['config']
  except (OSError, ValueError, KeyError, TypeError):
    return {}
  return config if isinstance(config, dict) else {}
