"""Counts the passes over each data set, and ends a run by them (rule 19).

All data sets are to end together. The one that needs the most time is read at
full speed, and the islands with the others idle between their steps.
"""

from collections.abc import Sequence
import math
from typing import NamedTuple

from diloco_jax.protocol import sample_ranges
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.data import data_sets
from diloco_jax.protocol.syncer.data import samples
from diloco_jax.protocol.syncer.turn import Turn
from diloco_jax.protocol.syncer.unequal import speeds

# Islands aim to end earlier by this factor, so that noise delays no run.
MARGIN = 1.1
# A site waits for an absent one that has this many times its rows, and that
# needs this many times as long for the rest of them.
MUCH_LARGER = 3.0
MUCH_LONGER = 2.0
# While another large site trains, they wait for this share of its training time.
SHORT_WAIT = 0.25


class Usage(NamedTuple):
  """An entry of the event log's lines `data_plan` and `data_total`."""

  key: str
  islands: tuple[int, ...]
  rows: int
  read: int  # Samples that are merged, or expected to be at the end.
  unread: int  # Samples that `Settings.epochs` asks for beyond those.


class _Work(NamedTuple):
  """What is left of a data set."""

  readers: Sequence[s.Island]
  steps: int
  seconds: float
  rows: int
  total_s: float  # The time for all of its epochs.

  @property
  def is_absent(self) -> bool:
    return all(map(_is_absent, self.readers))

  def dwarfs(self, other: '_Work') -> bool:
    is_larger = self.rows >= MUCH_LARGER * other.rows
    return is_larger and self.seconds > MUCH_LONGER * other.seconds > 0


def _is_absent(island: s.Island) -> bool:
  return island.status in (s.LEFT, s.LAPSED)


def _unread(turn: Turn, islands: Sequence[s.Island], batch: int) -> int:
  """Returns the samples that are left of a data set, given all its holders."""
  ledger, epochs = turn.state.ledger, turn.settings.epochs
  data = ledger.accounts[islands[0].id].data
  assert data is not None
  total = sample_ranges.quota(data.rows, epochs)
  if data.key not in ledger.divisions:
    return total
  count = batch * sum(
    sample_ranges.batches_in(x, batch, total) for x in ledger.pool_of(data.key)
  )
  for x in islands:
    account = ledger.accounts[x.id]
    count += account.batch * account.steps_left(
      samples.counted_step(turn, x), epochs
    )
  return count


def _work_of(
  turn: Turn, islands: Sequence[s.Island], readers: Sequence[s.Island]
) -> _Work:
  accounts = [turn.state.ledger.accounts[x.id] for x in readers]
  data = accounts[0].data
  assert data is not None
  batches = [x.batch for x in accounts]
  unread = _unread(turn, islands, min(batches))
  speed = sum(data_sets.speeds(turn, readers))
  return _Work(
    readers=readers,
    steps=math.ceil(unread * len(batches) / sum(batches)),
    seconds=unread / speed,
    rows=data.rows,
    total_s=data.rows * turn.settings.epochs / speed,
  )


def _work(turn: Turn) -> list[_Work]:
  """Leaves out the data sets whose islands have all been absent for too long.

  A site that much smaller ones depend on may be away for as long as its own
  epochs take.
  """
  since = turn.now - turn.limits.abandon_s
  work = []
  overdue = []
  for islands in data_sets.holders(turn).values():
    invited = [x for x in islands if x.id not in turn.state.epochs.revoked]
    readers = [x for x in islands if not _is_absent(x)]
    if readers := readers or [x for x in invited if x.since >= since]:
      work.append(_work_of(turn, islands, readers))
    elif invited:
      overdue.append(_work_of(turn, islands, invited))
  return work + [
    each
    for each in overdue
    if _holds_up(turn, each, work)
    and any(turn.now - x.since <= each.total_s for x in each.readers)
  ]


def _has_peer(site: _Work, work: Sequence[_Work]) -> bool:
  """Returns whether the run goes on with another site of about this size."""
  return any(site.rows < MUCH_LARGER * x.rows for x in work if not x.is_absent)


def _away_s(turn: Turn, site: _Work) -> float:
  return (
    turn.now - max(x.since for x in site.readers) if site.is_absent else 0.0
  )


def _wait_s(turn: Turn, site: _Work, work: Sequence[_Work]) -> float:
  """Returns how long much smaller sites wait for an absent one."""
  share = SHORT_WAIT if _has_peer(site, work) else 1.0
  return max(turn.limits.abandon_s, share * site.total_s)


def _waits_for(
  turn: Turn, own: _Work, site: _Work, work: Sequence[_Work]
) -> bool:
  """Returns whether one site waits for an absent one. It never delays a third."""
  if not site.dwarfs(own):
    return False
  if not _has_peer(site, work):
    return True
  can_catch_up = any(x.dwarfs(own) for x in work if not x.is_absent)
  return can_catch_up and _away_s(turn, site) <= _wait_s(turn, site, work)


def _holds_up(turn: Turn, site: _Work, work: Sequence[_Work]) -> bool:
  """Returns whether smaller sites wait for this one to return."""
  if not site.is_absent:
    return False
  return any(_waits_for(turn, x, site, work) for x in work if not x.is_absent)


def _own_work(work: Sequence[_Work], island: s.Island) -> _Work | None:
  own = (x for x in work if any(y.id == island.id for y in x.readers))
  return next(own, None)


def _much_larger(turn: Turn, island: s.Island) -> list[_Work]:
  if not turn.settings.epochs:
    return []
  work = _work(turn)
  own = _own_work(work, island)
  return [
    x
    for x in work
    if own
    and (_waits_for(turn, own, x, work) if x.is_absent else x.dwarfs(own))
  ]


def mostly_idles(turn: Turn, island: s.Island) -> bool:
  """Returns whether even an island's first step has to wait for its time."""
  return bool(_much_larger(turn, island))


def with_little_data(turn: Turn) -> set[int]:
  """Returns the islands whose data lasts for less than half of the run."""
  work = [x for x in _work(turn) if not x.is_absent]
  # The first steps of a site may include a compilation.
  measured = [
    x
    for x in work
    if all(len(y.speed.step_times) >= speeds.SAMPLES for y in x.readers)
  ]
  longest_s = max((x.total_s for x in measured), default=0.0)
  short = (x for x in work if MUCH_LONGER * x.total_s < longest_s)
  return {island.id for x in short for island in x.readers}


def holds(turn: Turn, island: s.Island) -> bool:
  """Returns whether a much larger site is away, or has not begun to train."""
  return any(
    each.is_absent or not any(x.speed.busy_s for x in each.readers)
    for each in _much_larger(turn, island)
  )


def on_revoked(turn: Turn, islands: Sequence[int]) -> None:
  turn.update('epochs', revoked=frozenset(islands))


def count(turn: Turn) -> None:
  """Updates the number of inner steps that the remaining data makes."""
  work = _work(turn)
  if not work or all(_is_absent(x) for each in work for x in each.readers):
    if turn.state.epochs.steps_left is not None or not work:
      return  # A run that everybody has left waits for them.
  # The learning rate of a site that trains on must decay in time.
  left = sum(
    x.steps
    for x in work
    if _away_s(turn, x) <= turn.limits.abandon_s or not _has_peer(x, work)
  )
  needed = [x for each in work if each.steps for x in each.readers]
  is_waiting = turn.live() and all(map(_is_absent, needed))
  awaited = tuple(x.id for x in needed) if is_waiting else ()
  large = [x for x in work if _holds_up(turn, x, work)]
  awaited = awaited or tuple(x.id for each in large for x in each.readers)
  if awaited and awaited != turn.state.epochs.awaited:
    wait_s = max(
      [turn.limits.abandon_s, *(_wait_s(turn, x, work) for x in large)]
    )
    turn.note('waiting_for_data', islands=awaited, wait_s=wait_s)
  turn.update('epochs', steps_left=left, awaited=awaited)


def interval_s(turn: Turn, island: s.Island) -> float:
  """Returns the time between steps with which an island's data lasts."""
  work = _work(turn)
  own = _own_work(work, island)
  if own is None or not own.seconds:
    return 0.0
  busy_s = island.speed.busy_s
  work = [x for x in work if not x.is_absent]
  busy_s = busy_s or data_sets.usual_step_s(turn)
  stretch = max(x.seconds for x in work) / (MARGIN * own.seconds)
  return stretch * busy_s if stretch > 1 else 0.0


def usage(turn: Turn) -> tuple[Usage, ...]:
  """Returns how much of each data set has been read so far."""
  accounts, found = turn.state.ledger.accounts, []
  for key, islands in data_sets.holders(turn).items():
    data, unread = accounts[islands[0].id].data, 0
    read = sample_ranges.spent(samples.unspent_of(turn, turn.state.ledger, key))
    assert data is not None
    batch = max(accounts[x.id].batch for x in islands)
    if turn.settings.epochs and _unread(turn, islands, batch):
      unread = max(
        1, sample_ranges.quota(data.rows, turn.settings.epochs) - read
      )
    found.append(
      Usage(key, tuple(x.id for x in islands), data.rows, read, unread)
    )
  return tuple(found)


def plan(turn: Turn) -> tuple[Usage, ...]:
  """Returns the usage at the end, if all islands stay and are equally fast."""
  accounts, found = turn.state.ledger.accounts, []
  steps = max(0, turn.settings.steps - turn.state.global_step)
  for x in usage(turn):
    more = steps * sum(accounts[k].batch for k in x.islands)
    found.append(
      x._replace(
        read=x.read + (x.unread if turn.settings.epochs else more), unread=0
      )
    )
  return tuple(found)


def never_joined(turn: Turn) -> int:
  """Returns how many sites are missing whose data the run was to read."""
  accounts = turn.state.ledger.accounts
  has_sites = any(x.data and x.data.is_own for x in accounts.values())
  missing = max(0, turn.settings.islands - len(accounts))
  return missing if has_sites and turn.settings.epochs else 0


def is_mostly_unread(turn: Turn) -> bool:
  """Returns whether most rows are unread, apart from those of revoked sites."""
  revoked = turn.state.epochs.revoked
  wanted = [x for x in usage(turn) if not revoked.issuperset(x.islands)]
  read = sum(x.read for x in wanted)
  unread = sum(x.unread for x in wanted)
  # A site that never joined is taken to be of average size.
  missing = never_joined(turn) - len(revoked - turn.islands.keys())
  return unread + max(0, missing) * (read + unread) / max(1, len(wanted)) > read


def finished_and_absent(turn: Turn) -> int:
  """Returns how many absent islands have nothing left to read."""
  done = (x for x in usage(turn) if turn.settings.epochs and not x.unread)
  return sum(_is_absent(turn.islands[k]) for x in done for k in x.islands)
