"""Finds the unread samples of a run some steps after a branch point."""

import collections
from collections.abc import Callable, Sequence
import math
import pathlib
from typing import NamedTuple

from diloco_jax.protocol import messages as m
from diloco_jax.protocol import sample_ranges
from diloco_jax.protocol.branch_point import Point
from diloco_jax.protocol.sample_ranges import Ledger
from diloco_jax.protocol.sample_ranges import Ranges
from diloco_jax.protocol.settings import EACH
from diloco_jax.protocol.settings import FREE
from diloco_jax.protocol.settings import Settings
from diloco_jax.protocol.syncer import tape_reader
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.saved_models import newest
from diloco_jax.runs.saved_models import progress
from diloco_jax.telemetry.event_log import tape
from diloco_jax.telemetry.event_log import tape_records
from diloco_jax.telemetry.jsonl import Row

_RATE_PERIODS = 8  # The last rate of a shard is its mean over so many periods.


class _Moment(NamedTuple):
  """The run at one of its merges."""

  step: int
  ledger: Ledger
  trained: dict[int, int]  # The newest inner step of each island's incarnation.

  def unread(self) -> Ledger:
    ledger = self.ledger
    for island in ledger.accounts:
      ledger = sample_ranges.returned(
        ledger, island, self.trained.get(island, -1)
      )
    return progress.unread(ledger)


def _step_of(settings: Settings, line: Row) -> int:
  """A merge is logged before the global step counts its round."""
  if settings.mode == EACH:
    return settings.first_step + int(line['steps_done'])
  is_counted = settings.stops_by_steps or line['drain']
  return int(line['global_step']) + (0 if is_counted else settings.stride)


def _moment(reader: tape_reader.Reader, step: int, line: Row) -> _Moment:
  accounts = reader.ledger.accounts
  trained = dict(line['steps']) if reader.settings.mode == FREE else {}
  for made in reader.history:
    for island, own in made[-1].included.items():
      if own.incarnation == accounts[island].incarnation:
        trained[island] = max(own.step, trained.get(island, -1))
  return _Moment(step, reader.ledger, trained)


def _between(before: _Moment, after: _Moment, step: int) -> _Moment:
  """Interpolates the islands' steps between two merges."""
  share = (step - before.step) / (after.step - before.step)
  trained = {}
  for island, last in after.trained.items():
    account = after.ledger.accounts[island]
    first = account.since
    known = before.ledger.accounts.get(island)
    if known and known.incarnation == account.incarnation:
      first = before.trained.get(island, first)
    trained[island] = first + math.ceil(share * (last - first))
  return _Moment(step, after.ledger, trained)


def _advanced(ledger: Ledger, rows: Callable[[str, int], float]) -> Ledger:
  """Removes the next `rows(key, lane)` samples from each data shard."""

  def rest(key: str) -> Ranges:
    pool = sorted(ledger.pool_of(key))
    left: list[m.SampleRange] = []
    for lane in sorted({x.lane for x in pool}):
      own = tuple(x for x in pool if x.lane == lane)
      left += sample_ranges.cut(own, round(rows(key, lane)))[1]
    return tuple(sorted(left, key=lambda x: (x.begin, x.lane)))

  divisions = {k: x._replace(pool=rest(k)) for k, x in ledger.divisions.items()}
  return ledger._replace(pool=rest(''), divisions=divisions)


def _extrapolated(moments: Sequence[_Moment], step: int) -> Ledger:
  """Continues each data shard beyond the last merge, at its recent rate."""

  def form(x: _Moment) -> tuple[list[str], int]:
    return list(x.ledger.divisions), max(
      (y.lanes for y in x.ledger.pool), default=0
    )

  last = moments[-1]
  alike = (x for x in moments if x.step < last.step and form(x) == form(last))
  first = next(alike, moments[0])
  ledgers = first.unread(), last.unread()

  def rows(key: str, lane: int) -> float:
    before, after = (
      sample_ranges.spent(x for x in own.pool_of(key) if x.lane == lane)
      for own in ledgers
    )
    return (
      (after - before) * (step - last.step) / max(1, last.step - first.step)
    )

  return _advanced(ledgers[1], rows)


def _from_log(
  log: pathlib.Path, reader: tape_reader.Reader, step: int, since: int
) -> Ledger:
  """Reads the whole log, because a recovery may have trained a step again."""
  settings = reader.settings
  moments = collections.deque(
    [_Moment(settings.first_step, reader.ledger, {})],
    _RATE_PERIODS * settings.fragments + 1,
  )
  found = None
  for line in tape.iterate_tape(log, events=False):
    reader.add(line)
    if line['kind'] != 'merge':
      continue
    reached = _step_of(settings, line)
    if reached < since or (reached >= step and found is not None):
      continue
    while len(moments) > 1 and moments[-1].step >= reached:
      moments.pop()
    now = _moment(reader, reached, line)
    if reached >= step:
      found = _between(moments[-1], now, step)
    else:
      found = None
      moments.append(now)
  return found.unread() if found else _extrapolated(moments, step)


def unread_after(workdir: pathlib.Path, point: Point, steps: int) -> Ledger:
  """Returns the samples that were unread `steps` global steps after a point.

  Raises:
    OSError, ValueError, LookupError: The run's event log is damaged.
  """
  if point.rows_per_step:  # One program reads its last data set evenly.
    current = [*point.ledger.divisions][-1:] or ['']
    lanes = sum(x.is_open for x in point.ledger.pool_of(*current))
    each = steps * point.rows_per_step / lanes
    return _advanced(point.ledger, lambda key, _: each * (key in current))
  log = RunDir(workdir).syncer_tape
  settings = tape_records.settings_of(
    newest.last_decisions(workdir)[tape_records.MACHINE]
  )
  since = point.step - _RATE_PERIODS * settings.period
  reader = tape_reader.Reader(settings)
  try:
    return _from_log(log, reader, point.step + steps, since)
  except tape_reader.TapeError:  # A resume may have gone back very far.
    reader = tape_reader.Reader(settings)
    reader.expect(
      tape_reader.restored_versions(tape.iterate_tape(log, events=False))
    )
    return _from_log(log, reader, point.step + steps, since)
