"""Ranges of samples, and who holds them (rule 11).

A sample is in one place at a time: in the pool, in the account of one island,
or spent. The ledger changes by lines of the tape alone, through `entered`: a
syncer that comes back reads them with the code that its predecessor ran.
"""

from collections.abc import Iterable, Mapping
import math
from typing import Any, NamedTuple

from diloco_jax.protocol import messages as m
from diloco_jax.protocol import mixing
from diloco_jax.protocol.mixing import Origin

Ranges = tuple[m.SampleRange, ...]

# Lines of the tape.
ADMITTED = 'admitted'  # an incarnation gets the rest of its lane
OFFERED = 'samples_offered'  # a range leaves the pool
TAKEN = 'samples_taken'  # the island has said from which step it reads that
RETURNED = 'samples_returned'  # what it has not spent goes to the pool
LINES = (ADMITTED, OFFERED, TAKEN, RETURNED)
DIVIDED = 'data_divided'  # A data set gets its lanes (rule 18).

# Takes the place of the own lane if all lanes of a data set belong to others.
NO_LANE = m.SampleRange(-1, 0, 0, -1)
UNLIMITED = 1 << 62


def quota(rows: int, epochs: float) -> int:
  """Returns the number of samples that a run may read of a data set."""
  return math.ceil(round(rows * epochs, 6)) if epochs else UNLIMITED


def batches_in(x: m.SampleRange, batch: int, total: int) -> int:
  """Returns the whole batches of a range that begin within a quota."""
  if x.lane < 0:
    return 0
  stop = -((x.lane - total) // x.lanes)
  count = max(0, -((x.begin - stop) // batch))
  return count if x.is_open else min(count, (x.end - x.begin) // batch)


def spent(unspent: Iterable[m.SampleRange]) -> int:
  """Returns how many samples of a data set are in none of these ranges."""
  return sum(x.begin if x.is_open else x.begin - x.end for x in unspent)


def frontiers(unspent: Iterable[m.SampleRange]) -> list[int]:
  """Returns for each lane the sample from which on nothing is spent."""
  return [x.begin for x in sorted(_pooled(unspent)) if x.is_open]


def cut(ranges: Ranges, count: int) -> tuple[Ranges, Ranges]:
  """The first `count` samples of ranges that are read in order; the rest."""
  for place, x in enumerate(ranges):
    if count <= 0:
      return ranges[:place], ranges[place:]
    middle = x.begin + count
    if x.is_open or middle < x.end:
      first = m.SampleRange(x.lane, x.lanes, x.begin, middle)
      rest = m.SampleRange(x.lane, x.lanes, middle, x.end)
      return (*ranges[:place], first), (rest, *ranges[place + 1 :])
    count -= x.end - x.begin
  return ranges, ()


class Account(NamedTuple):
  """What the steps of one incarnation read, `batch` samples each."""

  batch: int = 0
  step: int = 0  # the one after it reads the first of the ranges
  ranges: Ranges = ()  # the last is of its own lane, without end; (): returned
  borrows: bool = False  # see `messages.Hello`
  since: int = 0  # the step at which it got its own lane
  offers: int = 0  # numbers given
  offered: m.SampleRange | None = None  # not known to be taken
  incarnation: int = 0
  skips: bool = False  # Of `offered`, see `messages.Offer`.
  data: m.DataSet | None = None
  source: str = ''  # Identifies undeclared data; see `messages.Hello`.

  @property
  def key(self) -> str:
    """The key of its data set, or '' if it reads the run's lanes."""
    return self.data.key if self.data else ''

  def steps_left(self, step: int, epochs: float) -> int:
    """Returns the steps after this one for which it holds samples."""
    assert self.data is not None
    total = quota(self.data.rows, epochs)
    return sum(
      batches_in(x, self.batch, total if x.is_open else UNLIMITED)
      for x in self.after(step).held
    )

  @property
  def held(self) -> Ranges:
    """All samples that are not in the pool because of this account."""
    if self.offered is None or self.skips:
      return tuple(x for x in self.ranges if x.lane >= 0)
    return tuple(x for x in (*self.ranges, self.offered) if x.lane >= 0)

  def skipped(self, step: int) -> m.SampleRange:
    """Returns what it leaves to others by taking the offer after this step."""
    assert self.offered is not None and self.skips
    own = self.cut(step)[1][-1]
    return own._replace(end=own.begin + self.offered.end)

  def cut(self, step: int) -> tuple[Ranges, Ranges]:
    """What the steps up to this one read, and what the later ones do."""
    return cut(self.ranges, (step - self.step) * self.batch)

  def after(self, step: int) -> 'Account':
    """Without what the steps up to this one have read."""
    return self._replace(step=max(step, self.step), ranges=self.cut(step)[1])

  def taken(self, step: int) -> 'Account':
    """With what was offered as the next samples after this step.

    A loan puts off what was to come; a range without end replaces it.
    """
    assert self.offered is not None
    read, rest = self.cut(step)
    if self.skips:
      own = rest[-1]._replace(begin=self.skipped(step).end)
      return self._replace(ranges=(*read, *rest[:-1], own), offered=None)
    if self.data and not self.offered.is_open:  # Earlier loans come first.
      read, rest = (*read, *rest[:-1]), rest[-1:]
    return self._replace(
      step=self.step if self.ranges else step,
      since=step if self.offered.is_open else self.since,
      ranges=(*read, self.offered, *(() if self.offered.is_open else rest)),
      offered=None,
    )


class Stint(NamedTuple):
  """The inner steps of a closed account, up to its newest merged one."""

  island: int
  incarnation: int
  since: int
  until: int


class Division(NamedTuple):
  """The lanes of one data set, and its samples that no island holds."""

  rows: int
  lanes: int
  shuffle: int  # Each data set of a run has another one.
  pool: Ranges


class Ledger(NamedTuple):
  """Every sample that is not spent."""

  pool: Ranges = ()  # nobody's, the earliest first
  accounts: Mapping[int, Account] = {}  # of each island's newest incarnation
  stints: tuple[Stint, ...] = ()
  divisions: Mapping[str, Division] = {}  # By the key of the data set.
  origins: Mapping[str, Origin] = {}  # Likewise.
  stint_steps: int = 0  # The sum over `stints`, which every event needs.

  def pool_of(self, key: str) -> Ranges:
    if not key:
      return self.pool
    return self.divisions[key].pool if key in self.divisions else ()

  def with_account(
    self, island: int, account: Account, pool: Ranges
  ) -> 'Ledger':
    """Replaces an account, and the pool of its data set."""
    new, key = (
      self._replace(accounts={**self.accounts, island: account}),
      account.key,
    )
    if key in self.divisions:
      division = self.divisions[key]._replace(pool=pool)
      return new._replace(divisions={**self.divisions, key: division})
    return new if key else new._replace(pool=pool)

  def with_origin(self, data: m.DataSet, origin: Origin) -> 'Ledger':
    """Records the sources of a data set. Those that it carries divide it."""
    new = self._replace(origins={**self.origins, data.key: origin})
    if data.key in self.divisions or not origin.carried:
      return new
    begins = mixing.first_samples(origin.carried)
    pool = _pooled(
      m.SampleRange(lane, len(begins), x, -1) for lane, x in enumerate(begins)
    )
    division = Division(data.rows, len(begins), len(self.divisions), pool)
    return new._replace(divisions={**self.divisions, data.key: division})

  def lane_for(self, island: int, key: str) -> m.SampleRange:
    """Returns the rest of a free lane, preferably that with the island's index."""
    free = [x for x in self.pool_of(key) if x.is_open]
    return min(free, key=lambda x: x.lane != island, default=NO_LANE)


def untouched(lanes: int) -> Ledger:
  """The ledger before the first island."""
  return Ledger(tuple(m.SampleRange(x, lanes, 0, -1) for x in range(lanes)))


def returned(ledger: Ledger, island: int, spent_step: int) -> Ledger:
  """With all in the pool that an island holds for the steps after this one."""
  if island not in ledger.accounts:
    return ledger
  account = ledger.accounts[island].after(spent_step)
  if account.ranges and spent_step > account.since:
    stint = Stint(island, account.incarnation, account.since, spent_step)
    ledger = ledger._replace(
      stints=(*ledger.stints, stint),
      stint_steps=ledger.stint_steps + stint.until - stint.since,
    )
  return ledger.with_account(
    island,
    account._replace(ranges=(), offered=None),
    _pooled((*ledger.pool_of(account.key), *account.held)),
  )


def divided(ledger: Ledger, owners: Iterable[int]) -> Ledger:
  """Divides a data set into one lane for each owner; -1 leaves a lane free."""
  owners, accounts = list(owners), dict(ledger.accounts)
  data, pool = accounts[max(owners)].data, []
  if data is None or data.key in ledger.divisions:
    raise ValueError(f'the data of islands {owners} cannot be divided')
  for island, lane in zip(owners, untouched(len(owners)).pool, strict=True):
    if island < 0:
      pool.append(lane)
    else:
      accounts[island] = accounts[island]._replace(ranges=(lane,))
  new = Division(data.rows, len(owners), len(ledger.divisions), tuple(pool))
  return ledger._replace(
    accounts=accounts, divisions={**ledger.divisions, data.key: new}
  )


def resharded(
  ledger: Ledger, before: int, lanes: int, can_seek: bool = True
) -> Ledger:
  """Returns a ledger of more lanes that begin after every spent sample.

  Unspent samples of the lanes that were behind are skipped.

  Args:
    ledger: A ledger whose accounts are all returned.
    before: Its number of lanes.
    lanes: The new number.
    can_seek: False if an island without an account could not borrow samples.
  """
  begin = max(x.begin for x in ledger.pool if x.is_open)
  if can_seek and all(x.borrows for x in ledger.accounts.values()):
    # Position k of lane m is sample k * lanes + m. Of any other task, only the
    # positions that no lane has reached are known to be new.
    begin = -(-begin * before // lanes)
  pool = tuple(m.SampleRange(x, lanes, begin, -1) for x in range(lanes))
  return ledger._replace(pool=pool)


def rolled_back(ledger: Ledger, kept: Mapping[tuple[int, int], int]) -> Ledger:
  """Returns the ledger without the steps of merges that a restart has lost.

  Args:
    ledger: The ledger before the restart.
    kept: The newest step that is still merged, for each (island, incarnation)
      that has lost a merge.
  """
  stints = (
    x._replace(until=min(x.until, kept.get((x.island, x.incarnation), x.until)))
    for x in ledger.stints
  )
  left = tuple(x for x in stints if x.until > x.since)
  return ledger._replace(
    stints=left, stint_steps=sum(x.until - x.since for x in left)
  )


def entered(ledger: Ledger, kind: str, line: Mapping[str, Any]) -> Ledger:
  """The ledger after a line of the tape, of one of LINES.

  Raises:
    KeyError, TypeError, ValueError: the line does not fit the ledger.
  """
  island = int(line['island'])
  if kind in (ADMITTED, RETURNED):
    ledger = returned(ledger, island, int(line['spent_step']))
  if kind == ADMITTED:
    data = m.DataSet(*line['data']) if 'data' in line else None
    if data and 'origin' in line:
      (key, weights), earlier = line['origin']
      origin = Origin(
        m.Sources(key, tuple(weights)),
        tuple(m.Mixture(until, tuple(x)) for until, x in earlier),
        tuple(line.get('source_keys', ())),
        mixing.from_json(line.get('carried', ())),
      )
      ledger = ledger.with_origin(data, origin)
    pool = ledger.pool_of(data.key if data else '')
    pool, own = _drawn(pool, line.get('lane', island), int(line['begin']), -1)
    batch, step = int(line['samples_per_step']), int(line['first_step'])
    # These steps read samples before `begin`.
    step += int(line.get('repeats', 0))
    account = Account(batch, step, (own,), bool(line['borrows']), since=step)
    account = account._replace(
      incarnation=int(line['incarnation']),
      data=data,
      source=str(line.get('source', '')),
    )
  else:
    account = ledger.accounts[island]
    pool = ledger.pool_of(account.key)
  if kind == OFFERED:
    end, skips = int(line['end']), bool(line.get('skips'))
    if skips:
      samples = account.ranges[-1]._replace(begin=0, end=end)
    else:
      pool, samples = _drawn(pool, line['lane'], line['begin'], end)
    account = account.after(int(line['spent_step']))._replace(
      offers=int(line['number']), offered=samples, skips=skips
    )
  elif line.get('displaced'):
    since = max(account.since, int(line['spent_step']))
    account = account._replace(ranges=(NO_LANE,), borrows=False, since=since)
  elif kind == TAKEN:
    if account.offered is None or line['number'] != account.offers:
      raise ValueError(f'offer {line["number"]} is not open')
    if account.skips:
      pool = _pooled((*pool, account.skipped(int(line['step']))))
    account = account.taken(int(line['step']))
  return ledger.with_account(island, account, pool)


def _drawn(
  pool: Ranges, lane: int, begin: int, end: int
) -> tuple[Ranges, m.SampleRange]:
  """The pool without the first samples of one of its ranges, and those."""
  if lane == NO_LANE.lane:
    return pool, NO_LANE
  for x in pool:
    within = end == x.end or (begin < end and (x.is_open or end < x.end))
    if (x.lane, x.begin) == (lane, begin) and within:
      left = [y for y in pool if y != x]
      if end != x.end:
        left.append(x._replace(begin=end))
      return _pooled(left), x._replace(end=end)
  raise ValueError(f'samples {begin} to {end} of lane {lane} are not free')


def _pooled(ranges: Iterable[m.SampleRange]) -> Ranges:
  """Neighbours as one range, and the earliest first."""
  joined: list[m.SampleRange] = []
  for x in sorted(ranges):
    if joined and (joined[-1].lane, joined[-1].end) == (x.lane, x.begin):
      joined[-1] = joined[-1]._replace(end=x.end)
    else:
      joined.append(x)
  return tuple(sorted(joined, key=lambda x: (x.begin, x.lane)))
