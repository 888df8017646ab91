"""The ledger of who reads which samples, and their reassignment (rule 11)."""

from collections.abc import Mapping
import math
from typing import Any

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol import sample_ranges
from diloco_jax.protocol.syncer import columns
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.data import data_sets
from diloco_jax.protocol.syncer.turn import Turn

_Accounts = Mapping[int, sample_ranges.Account]


def spent_step(turn: Turn, island: s.Island) -> int:
  """The newest inner step of an incarnation that is or will be in Θ; or -1.

  A closed round is merged whatever happens to its members.
  """
  index, incarnation = island.id, island.incarnation
  steps = [-1]
  included = [piece.included for piece in turn.fragments]
  recovering = turn.state.recovering
  if recovering is not None:
    # What will be taken back is not known yet: what the tape has is spent.
    included = [made[-1].included for made in recovering.memory.history]
  for inside in included:
    own = inside.get(index)
    if own is not None and own.incarnation == incarnation:
      steps.append(own.step)
  for rnd in turn.rounds.values():
    if rnd.phase == s.COLLECTING:
      continue
    for member in rnd.contributed:
      if (member.island, member.incarnation) == (index, incarnation):
        assert member.contribution is not None
        steps.append(member.contribution.step)
  return max(steps)


def unspent_of(
  turn: Turn, ledger: sample_ranges.Ledger, key: str
) -> list[m.SampleRange]:
  """Returns the samples of a data set that no merged step has read."""
  ranges = list(ledger.pool_of(key))
  for index, account in ledger.accounts.items():
    if account.key == key and account.held:
      ranges += account.after(spent_step(turn, turn.islands[index])).held
  return ranges


def counted_step(turn: Turn, island: s.Island) -> int:
  """Returns the newest step of an island that is expected to be merged."""
  if island.status == s.LIVE and island.peer:
    return max(island.report.step, island.report.dispatched)
  return spent_step(turn, island)


def _steps_if_connected(
  island: s.Island, accounts: _Accounts
) -> int | str | None:
  """Returns an island's counted steps, or 'away' if they depend on the merges."""
  account = accounts.get(island.id)
  if account is None or not account.ranges:
    return None
  if island.status != s.LIVE or not island.peer:
    return 'away'
  newest = max(island.report.step, island.report.dispatched)
  return max(0, newest - account.since)


def counted_steps(turn: Turn) -> int:
  """Sums `counted_step` over the steps that are in no stint, after every event."""
  accounts = turn.state.ledger.accounts
  steps = turn.column(_steps_if_connected, accounts)
  total = steps.total
  if not (away := steps.groups.get('away')):
    return total
  has_merges = any(x.included for x in turn.fragments)
  if has_merges or turn.rounds or turn.state.recovering:
    for k in away:
      total += max(0, spent_step(turn, turn.islands[k]) - accounts[k].since)
  return total


def enter(
  turn: Turn, kind: str, island: s.Island, **fields: Any
) -> tuple[tuple[str, Any], ...]:
  """Change the ledger; returns the line that the caller puts on the tape."""
  line = {'island': island.id, 'incarnation': island.incarnation, **fields}
  turn.set(ledger=sample_ranges.entered(turn.state.ledger, kind, line))
  return tuple(line.items())


def divide(turn: Turn, index: int) -> None:
  """Divides the data set of an island that is ready to start, if it is new."""
  ledger = turn.state.ledger
  data, accounts = ledger.accounts[index].data, ledger.accounts
  if data is None or data.key in ledger.divisions:
    return
  owners = []
  for k in range(turn.settings.indices):
    if k in accounts:
      if accounts[k].key == data.key and accounts[k].ranges:
        owners.append(k)
    elif k < turn.settings.islands and not data.is_own:
      owners.append(-1)  # It is late, and probably reads the run's source too.
  turn.set(
    ledger=sample_ranges.divided(ledger, owners),
    dividing=turn.state.dividing | {data.key},
  )
  fields = (('data', data.key), ('owners', tuple(owners)))
  turn.act(a.WriteTape(f'{sample_ranges.DIVIDED}:{data.key}', fields))


def on_divided(turn: Turn, key: str) -> None:
  turn.set(dividing=turn.state.dividing - {key})


def roll_back(turn: Turn, kept: Mapping[tuple[int, int], int]) -> None:
  """Counts each incarnation only up to the step that a recovery has kept."""
  turn.set(ledger=sample_ranges.rolled_back(turn.state.ledger, kept))


def has_samples(turn: Turn, island: s.Island) -> bool:
  """Whether what an island trains on is its own: else none of it is merged."""
  return island.is_evaluator or bool(
    turn.state.ledger.accounts[island.id].ranges
  )


def leases_again(turn: Turn, old: s.Island | None, hello: m.Hello) -> bool:
  """Whether a checkpoint was trained on samples that the next lease has too.

  Not if it is of the last incarnation, and that one's later steps are merged:
  of an older one nobody knows, nor of one from before it was given up. Nor
  does a shard that is not the coordinator.
  """
  if not hello.versions or hello.role != m.ISLAND:
    return False
  if old is None or turn.settings.shard:
    return True
  since = turn.state.ledger.accounts[old.id].since
  return not since < hello.step <= spent_step(turn, old)


def owed(turn: Turn, index: int, incarnation: int) -> bool:
  """Whether a closed round still holds work of an older incarnation.

  Its merge would bring back steps that a restored checkpoint holds as not yet
  merged, so the newer one may not train before it is over.
  """
  return any(
    member.island == index and member.incarnation < incarnation
    for rnd in turn.rounds.values()
    for member in rnd.contributed
  )


RANGES_MAX = 16  # an island with so many that are not spent is lent no more
# Whatever an island says of itself, it cannot use up another one's lane.
STEPS_MAX = 1024  # of a loan
BATCH_MAX = 1 << 24
RESERVE_MIN = 32  # The steps for which an island without a lane plans ahead.
ARREARS = 2  # Periods by which a lane may trail the first one.


def tick(turn: Turn) -> None:
  """Take back the samples of islands that are gone, if others can read them."""
  if turn.state.phase != s.OPEN:
    return
  for island in turn.with_status(s.LEFT, s.LAPSED):
    account = turn.state.ledger.accounts[island.id]
    holds = account.ranges or account.offered
    # Without its batch nobody knows how far it has read.
    if holds and account.batch and _is_gone(turn, island):
      _take_back(turn, island)


def _is_gone(turn: Turn, island: s.Island) -> bool:
  """Whether no more of its work will be merged, and others are there."""
  others = _borrowers(turn, island)
  borrows = turn.state.ledger.accounts[island.id].borrows
  if turn.settings.pools and not borrows:  # Nobody else may have its data.
    return False
  if island.status == s.LAPSED:
    # It may be training behind a cut, and must be able to go on elsewhere.
    away_s = turn.now - max(island.since, island.lease_until)
    is_needed = all(_is_stranded(turn, x) for x in others)
    if away_s <= (0 if is_needed else turn.limits.abandon_s) or not borrows:
      return False
    # Where all were cut off, the first one back says nothing of the rest.
    others = [x for x in others if turn.now - x.since > turn.limits.lease_s]
  return bool(others) and not any(
    member.island == island.id and member.contribution is not None
    for rnd in turn.rounds.values()
    for member in rnd.members
  )


def _take_back(turn: Turn, island: s.Island, **fields: bool) -> None:
  """Returns an island's unspent samples to the pool.

  A `displaced` island also loses its data shard. If it trains again, it shares it.
  """
  spent = spent_step(turn, island)
  line = enter(turn, sample_ranges.RETURNED, island, spent_step=spent, **fields)
  turn.act(a.Note(sample_ranges.RETURNED, line))


def free_a_shard(turn: Turn, newcomer: int) -> None:
  """Frees an absent island's shard of undeclared data, if the newcomer has none."""
  ledger = turn.state.ledger
  if len(ledger.accounts) < turn.settings.lanes:
    return
  owners = [
    turn.islands[k]
    for k, x in ledger.accounts.items()
    if not x.key and any(y.is_open for y in x.held)
  ]
  if len(owners) < turn.settings.lanes or any(x.id == newcomer for x in owners):
    return
  absent = [x for x in owners if x.status in (s.LEFT, s.LAPSED) or not x.peer]
  if absent:
    silent = min(absent, key=lambda x: (x.report.reported_at, x.id))
    _take_back(turn, silent, displaced=True)


def _is_stranded(turn: Turn, island: s.Island) -> bool:
  """Returns whether an island has no lane, and has read all that it was lent."""
  account = turn.state.ledger.accounts[island.id]
  return sample_ranges.NO_LANE in account.ranges and not account.steps_left(
    counted_step(turn, island), turn.settings.epochs
  )


def _borrowers(turn: Turn, island: s.Island) -> list[s.Island]:
  """Returns the live islands that can read any sample of this one's data."""
  accounts = turn.state.ledger.accounts
  key = accounts[island.id].key
  return [
    x
    for x in turn.live()
    if accounts[x.id].borrows and accounts[x.id].key == key
  ]


def on_taken(turn: Turn, message: m.Report | m.Contribution) -> None:
  """Write down from which step on an island reads what it was offered.

  The line is durable by the time that a merge of these steps is.
  """
  account = turn.state.ledger.accounts.get(message.island)
  if account is None or account.offered is None:
    return
  island, (number, step) = turn.islands[message.island], message.taken
  if (message.incarnation, number) == (island.incarnation, account.offers):
    line = enter(turn, sample_ranges.TAKEN, island, number=number, step=step)
    turn.act(a.Note(sample_ranges.TAKEN, line))


def attend(turn: Turn, island: s.Island) -> None:
  """An island has reported: offer it samples, or say the offer again."""
  known = turn.state.ledger
  account = known.accounts.get(island.id)
  if account is None or not account.borrows or turn.state.phase != s.OPEN:
    return
  if account.offered is not None:
    if turn.now - island.offered_at >= turn.resend_after(island):
      say(turn, island.id, island.incarnation, account.offers)
  elif not account.ranges:
    if island.status == s.ENTERING:  # it was given up, and is back
      lane = known.lane_for(island.id, account.key)
      if account.key or lane != sample_ranges.NO_LANE:
        _offer(turn, island, lane)
      else:
        _take_back(turn, island, displaced=True)
  elif island.status == s.LIVE:
    if account.key and _supply(turn, island):
      return
    evens_out = turn.settings.pools or account.key
    lends = known.pool_of(account.key) and island.speed.limit != s.COMPUTE
    if lends and (loan := _loan(turn, island, account)):
      _offer(turn, island, loan)
    elif evens_out and (count := _arrears(turn, island, account)):
      skipped = account.ranges[-1]._replace(begin=0, end=count)
      _offer(turn, island, skipped, skips=True)


def _shortfalls(
  turn: Turn, peers: list[s.Island]
) -> tuple[dict[int, int], dict[int, int]]:
  """Returns the samples that islands need soon, and those that they can spare.

  An island asks for half of its share of what is left. Its ranges then last
  through an outage of the syncer, and become short towards the end.
  """
  ledger, settings = turn.state.ledger, turn.settings
  accounts = [ledger.accounts[x.id] for x in peers]
  division = ledger.divisions[accounts[0].key]
  held = [
    y.batch * y.steps_left(counted_step(turn, x), settings.epochs)
    for x, y in zip(peers, accounts, strict=True)
  ]
  if settings.epochs:
    total = sample_ranges.quota(division.rows, settings.epochs)
    left = sum(held) + sum(
      sample_ranges.batches_in(x, 1, total) for x in division.pool
    )
  else:
    each = sum(x.batch for x in accounts)
    left = min(division.rows, each * (settings.steps - turn.state.global_step))
    left = max(left, each * RESERVE_MIN)
  speeds = data_sets.speeds(turn, peers)
  seconds = left / sum(speeds)
  needed, spare = {}, {}
  for x, account, count, speed in zip(
    peers, accounts, held, speeds, strict=True
  ):
    wanted = math.ceil(min(seconds * speed / 2, STEPS_MAX * account.batch))
    if 2 * count < wanted:
      needed[x.id] = wanted
    elif account.ranges[-1].lane >= 0:
      spare[x.id] = count - round(seconds * speed)
  return needed, spare


def _data_without_lane(island: s.Island, accounts: _Accounts) -> str | None:
  """Returns the data set of a connected borrower that has no lane."""
  if not island.peer or _position(island, accounts) is None:
    return None
  account = accounts[island.id]
  return account.key if account.ranges[-1].lane < 0 else None


def _supply(turn: Turn, island: s.Island) -> bool:
  """Finds samples for islands that run out; returns whether any of them does."""
  accounts = turn.state.ledger.accounts
  lacking = turn.column(_data_without_lane, accounts).groups
  have_lanes = accounts[island.id].key not in lacking
  if (have_lanes and not turn.settings.epochs) or not data_sets.is_divided(
    turn, island.id
  ):
    return False
  peers = [x for x in _borrowers(turn, island) if x.peer]
  needed, spare = _shortfalls(turn, peers)
  unit, missing = _common_batch(turn, island), 0
  for x in peers:
    if x.id in needed and accounts[x.id].offered is None:
      count = needed[x.id] + -needed[x.id] % unit
      missing += 0 if _lend(turn, x, count) else count
  # The lane that is furthest behind gives, unless its island does not answer.
  donors = [
    x
    for x in peers
    if spare.get(x.id, 0) >= unit
    and (
      accounts[x.id].offered is None
      or turn.now - x.report.stepped_at < turn.resend_after(x)
    )
  ]
  if missing and donors:
    donor = min(
      donors, key=lambda x: accounts[x.id].after(x.report.step).ranges[-1].begin
    )
    account, count = accounts[donor.id], min(missing, spare[donor.id])
    own = account.after(donor.report.dispatched).ranges[-1]
    if account.offered is None and _batches_in(turn, account, own):
      _offer(
        turn, donor, own._replace(begin=0, end=count - count % unit), skips=True
      )
  return bool(missing) or turn.state.ledger.accounts is not accounts


def _batches_in(
  turn: Turn, account: sample_ranges.Account, x: m.SampleRange
) -> int:
  """Returns how many batches of a range an island may read."""
  total = sample_ranges.UNLIMITED
  if account.data:
    total = sample_ranges.quota(account.data.rows, turn.settings.epochs)
  return sample_ranges.batches_in(x, account.batch, total)


def _lend(turn: Turn, island: s.Island, count: int) -> bool:
  """Offers up to `count` free samples, and returns whether there are any."""
  account = turn.state.ledger.accounts[island.id]
  for free in turn.state.ledger.pool_of(account.key):
    if size := min(count, account.batch * _batches_in(turn, account, free)):
      if len(account.after(island.report.step).ranges) < RANGES_MAX:
        _offer(turn, island, free._replace(end=free.begin + size))
      return True
  return False


def _position(island: s.Island, accounts: _Accounts) -> tuple[str, int] | None:
  """Returns the data set of a live borrower, and how far it has read its lane."""
  account = accounts.get(island.id)
  if account is None or not account.borrows or not columns.is_live(island):
    return None
  unread = account.cut(island.report.step)[1]
  return (account.key, unread[-1].begin) if unread else None


def _arrears(
  turn: Turn, island: s.Island, account: sample_ranges.Account
) -> int:
  """Returns how many samples a slow island should leave to the others.

  All lanes then advance together, and reach the end of an epoch together.
  """
  ledger = turn.state.ledger
  own = account.after(island.report.dispatched).ranges
  readers = turn.column(_position, ledger.accounts).groups
  furthest = max([begin for key, begin in readers if key == account.key])
  leader = ledger.accounts[min(readers[account.key, furthest])]
  pool = ledger.pool_of(account.key)
  # Islands without a lane may have read far into a free one.
  ahead = [x.begin for x in pool if x.is_open and account.key]
  count = max([furthest, *ahead]) - own[-1].begin
  if own[-1].lane < 0 or not _batches_in(turn, account, own[-1]):
    return 0
  if len(own) > 1 or count < ARREARS * turn.settings.period * leader.batch:
    return 0
  unspent = account.after(spent_step(turn, island)).ranges
  free = [x for x in pool if x.lane == own[-1].lane]
  if max(len(unspent), len(free)) >= RANGES_MAX:
    return 0
  count = min(count, STEPS_MAX * leader.batch)
  return count - count % _common_batch(turn, island)


def _common_batch(turn: Turn, island: s.Island) -> int:
  """Returns the fewest samples that are whole batches for every borrower."""
  accounts = turn.state.ledger.accounts
  return math.lcm(*(accounts[x.id].batch for x in _borrowers(turn, island)))


def _loan(
  turn: Turn, island: s.Island, account: sample_ranges.Account
) -> m.SampleRange | None:
  """Whole batches of the earliest range that is behind this island.

  At least a period of them, so that islands seldom turn; and its share of all
  that is behind, so that few islands keep up with many lanes.
  """
  own = account.after(island.report.step).ranges
  if len(own) > 1:  # it has not read the last loan yet
    return None
  for free in turn.state.ledger.pool_of(account.key):
    behind = (own[0].begin - free.begin) // account.batch
    if behind <= 0:
      return None
    steps = max(turn.settings.period, behind // len(_borrowers(turn, island)))
    steps = min(steps, STEPS_MAX)
    if not free.is_open and (turn.settings.pools or account.key):
      # Anybody can then read the rest of the range.
      steps += -steps % (_common_batch(turn, island) // account.batch)
    steps = min(steps, _batches_in(turn, account, free))
    if 0 < steps <= behind:
      unspent = account.after(spent_step(turn, island)).ranges
      end = free.begin + steps * account.batch
      return free._replace(end=end) if len(unspent) < RANGES_MAX else None
  return None


def _offer(
  turn: Turn, island: s.Island, samples: m.SampleRange, skips: bool = False
) -> None:
  """An offer is durable before the island hears of it."""
  number = turn.state.ledger.accounts[island.id].offers + 1
  line = enter(
    turn,
    sample_ranges.OFFERED,
    island,
    number=number,
    lane=samples.lane,
    begin=samples.begin,
    end=samples.end,
    spent_step=spent_step(turn, island),
    **({'skips': True} if skips else {}),
  )
  turn.island(island.id, offered_at=s.NEVER)
  key = f'{sample_ranges.OFFERED}:{island.id}:{island.incarnation}:{number}'
  turn.act(a.WriteTape(key=key, fields=line))


def say(turn: Turn, index: int, incarnation: int, number: int) -> None:
  """Send an offer that is durable, if it still stands."""
  island, account = turn.islands[index], turn.state.ledger.accounts[index]
  stands = (incarnation, number) == (island.incarnation, account.offers)
  if stands and account.offered is not None:
    turn.island(index, offered_at=turn.now)
    offer = m.Offer(index, incarnation, number, account.offered, account.skips)
    turn.send(island.peer, offer)
