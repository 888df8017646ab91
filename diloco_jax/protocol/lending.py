"""Samples of a lane without an island are read by the others (rule 11).

Every island has its own lane to read on in, so none ever waits for samples.
What lies in the pool and has fallen behind is offered to an island that is
ahead. That takes it at a step boundary of its own and says which, with every
report and contribution: the ledger knows what a step has read before the step
is merged.
"""

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import leases
from diloco_jax.protocol import ledger
from diloco_jax.protocol import messages as m
from diloco_jax.protocol import syncer_state as s
from diloco_jax.protocol.turn import Turn

RANGES_MAX = 16  # an island with so many that are not spent is lent no more
# Whatever an island says of itself, it cannot use up another one's lane.
STEPS_MAX = 1024  # of a loan
BATCH_MAX = 1 << 24


def tick(turn: Turn) -> None:
  """Take back the samples of islands that are gone, if others can read them."""
  if turn.state.phase != s.OPEN:
    return
  for island in turn.with_status(s.LEFT, s.LAPSED):
    account = turn.state.ledger.accounts[island.id]
    holds = account.ranges or account.offered
    # Without its batch nobody knows how far it has read.
    if holds and account.batch and _is_gone(turn, island):
      spent_step = ledger.spent_step(turn, island)
      line = ledger.enter(turn, leases.RETURNED, island, spent_step=spent_step)
      turn.act(a.Note(leases.RETURNED, line))


def _is_gone(turn: Turn, island: s.Island) -> bool:
  """Whether no more of its work will be merged, and others are there."""
  others = _borrowers(turn)
  if island.status == s.LAPSED:
    # It may be training behind a cut, and must be able to go on elsewhere.
    away_s = turn.now - max(island.since, island.lease_until)
    borrows = turn.state.ledger.accounts[island.id].borrows
    if away_s <= turn.limits.abandon_s or not borrows:
      return False
    # Where all were cut off, the first one back says nothing of the rest.
    others = [x for x in others if turn.now - x.since > turn.limits.lease_s]
  return bool(others) and not any(
    member.island == island.id and member.contribution is not None
    for rnd in turn.rounds.values()
    for member in rnd.members
  )


def _borrowers(turn: Turn) -> list[s.Island]:
  accounts = turn.state.ledger.accounts
  return [x for x in turn.live() if accounts[x.id].borrows]


def on_taken(turn: Turn, message: m.Report | m.Contribution) -> None:
  """Write down from which step on an island reads what it was offered.

  The line is durable by the time that a merge of these steps is.
  """
  account = turn.state.ledger.accounts.get(message.island)
  if account is None or account.offered is None:
    return
  island, (number, step) = turn.islands[message.island], message.taken
  if (message.incarnation, number) == (island.incarnation, account.offers):
    line = ledger.enter(turn, leases.TAKEN, island, number=number, step=step)
    turn.act(a.Note(leases.TAKEN, line))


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
      _offer(turn, island, known.rest_of(island.id))
  elif known.pool and island.status == s.LIVE:
    loan = _loan(turn, island, account)
    if loan is not None:
      _offer(turn, island, loan)


def _loan(
  turn: Turn, island: s.Island, account: leases.Account
) -> m.SampleRange | None:
  """Whole batches of the earliest range that is behind this island.

  At least a period of them, so that islands seldom turn; and its share of all
  that is behind, so that few islands keep up with many lanes.
  """
  own = account.after(island.step).ranges
  if len(own) > 1:  # it has not read the last loan yet
    return None
  for free in turn.state.ledger.pool:
    behind = (own[0].begin - free.begin) // account.batch
    if behind <= 0:
      return None
    steps = max(turn.settings.period, behind // len(_borrowers(turn)))
    steps = min(steps, STEPS_MAX)
    if not free.is_open:
      steps = min(steps, (free.end - free.begin) // account.batch)
    if 0 < steps <= behind:
      unspent = account.after(ledger.spent_step(turn, island)).ranges
      end = free.begin + steps * account.batch
      return free._replace(end=end) if len(unspent) < RANGES_MAX else None
  return None


def _offer(turn: Turn, island: s.Island, samples: m.SampleRange) -> None:
  """An offer is durable before the island hears of it."""
  number = turn.state.ledger.accounts[island.id].offers + 1
  line = ledger.enter(
    turn,
    leases.OFFERED,
    island,
    number=number,
    lane=samples.lane,
    begin=samples.begin,
    end=samples.end,
    spent_step=ledger.spent_step(turn, island),
  )
  turn.island(island.id, offered_at=s.NEVER)
  key = f'{leases.OFFERED}:{island.id}:{island.incarnation}:{number}'
  turn.act(a.WriteTape(key=key, fields=line))


def say(turn: Turn, index: int, incarnation: int, number: int) -> None:
  """Send an offer that is durable, if it still stands."""
  island, account = turn.islands[index], turn.state.ledger.accounts[index]
  stands = (incarnation, number) == (island.incarnation, account.offers)
  if stands and account.offered is not None:
    turn.island(index, offered_at=turn.now)
    turn.send(island.peer, m.Offer(index, incarnation, number, account.offered))
