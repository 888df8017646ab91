"""Counts the passes over each data set, and ends a run by them (rule 19).

All data sets are to end together. The one that needs the most time is read at
full speed, and the islands with the others idle between their steps.
"""

from collections.abc import Iterator, Sequence
import math
from typing import NamedTuple

from diloco_jax.protocol import sample_ranges
from diloco_jax.protocol.syncer import data_sets
from diloco_jax.protocol.syncer import samples
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.turn import Turn

# Islands aim to end earlier by this factor, so that noise delays no run.
MARGIN = 1.1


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


def _work(turn: Turn) -> Iterator[_Work]:
  """Leaves out the data sets whose islands have all been absent for too long."""
  accounts, since = turn.state.ledger.accounts, turn.now - turn.limits.abandon_s
  for islands in data_sets.holders(turn).values():
    readers = [x for x in islands if not _is_absent(x)]
    readers = readers or [x for x in islands if x.since >= since]
    if readers:
      batches = [accounts[x.id].batch for x in readers]
      unread = _unread(turn, islands, min(batches))
      steps = math.ceil(unread * len(batches) / sum(batches))
      yield _Work(readers, steps, unread / sum(data_sets.speeds(turn, readers)))


def count(turn: Turn) -> None:
  """Updates the number of inner steps that the remaining data makes."""
  work = list(_work(turn))
  if not work or all(_is_absent(x) for each in work for x in each.readers):
    if turn.state.steps_left is not None or not work:
      return  # A run that everybody has left waits for them.
  left = sum(x.steps for x in work)
  needed = [x for each in work if each.steps for x in each.readers]
  is_waiting = turn.live() and all(map(_is_absent, needed))
  awaited = tuple(x.id for x in needed) if is_waiting else ()
  if awaited and awaited != turn.state.awaited:
    turn.note('waiting_for_data', islands=awaited, wait_s=turn.limits.abandon_s)
  turn.set(steps_left=left, awaited=awaited)


def interval_s(turn: Turn, island: s.Island) -> float:
  """Returns the time between steps with which an island's data lasts."""
  work = list(_work(turn))
  own_s = sum(
    x.seconds for x in work if any(y.id == island.id for y in x.readers)
  )
  if not own_s:
    return 0.0
  stretch = max(x.seconds for x in work) / (MARGIN * own_s)
  return stretch * island.busy_s if stretch > 1 else 0.0


def _read(turn: Turn, key: str, islands: Sequence[s.Island]) -> int:
  """Returns the samples of a data set that merged steps have read."""
  ledger = turn.state.ledger
  unspent = list(ledger.pool_of(key))
  for x in islands:
    unspent += ledger.accounts[x.id].after(samples.spent_step(turn, x)).held
  return sum(x.begin if x.is_open else x.begin - x.end for x in unspent)


def usage(turn: Turn) -> tuple[Usage, ...]:
  """Returns how much of each data set has been read so far."""
  accounts, found = turn.state.ledger.accounts, []
  for key, islands in data_sets.holders(turn).items():
    data, read, unread = (
      accounts[islands[0].id].data,
      _read(turn, key, islands),
      0,
    )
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


def finished_and_absent(turn: Turn) -> int:
  """Returns how many absent islands have nothing left to read."""
  done = (x for x in usage(turn) if turn.settings.epochs and not x.unread)
  return sum(_is_absent(turn.islands[k]) for x in done for k in x.islands)
