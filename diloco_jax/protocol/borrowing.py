"""Which samples an island reads next: its side of `lending` (rule 11)."""

import dataclasses

from diloco_jax.protocol import island_state as i
from diloco_jax.protocol import leases
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.island_turn import Turn


def begin(turn: Turn, start: m.Start) -> m.Start:
  """The first start, with the samples that are this island's by now."""
  state = turn.state
  own = state.account.ranges or (start.samples,)
  account = leases.Account(state.samples_per_step, state.boundary, own)
  turn.set(account=account._replace(offers=state.account.offers))
  return dataclasses.replace(start, samples=own[0])


def on_offer(turn: Turn, offer: m.Offer) -> None:
  """Keep the newest offer for the next step boundary."""
  state = turn.state
  if not _is_readable(turn, offer.samples):
    turn.count('offer_refused')
    return
  training = state.phase == i.TRAINING
  # A loan that has overtaken the start is offered again.
  in_time = training or offer.samples.is_open
  if offer.number <= state.account.offers or not in_time:
    return
  account = state.account._replace(offers=offer.number, offered=offer.samples)
  turn.set(account=account)
  if not training:  # there are no boundaries yet, and nothing was read
    next_samples(turn)


def _is_readable(turn: Turn, x: m.SampleRange) -> bool:
  batch = turn.state.samples_per_step
  if not turn.state.borrows or batch <= 0 or x.begin < 0:
    return False
  whole = x.is_open or (x.begin < x.end and (x.end - x.begin) % batch == 0)
  return whole and 0 <= x.lane < x.lanes == turn.settings.lanes


def was_given_up(state: i.IslandState) -> bool:
  """Whether the samples of what it has not given have gone to others."""
  offered = state.account.offered
  return offered is not None and offered.is_open


def next_samples(turn: Turn) -> m.SampleRange | None:
  """Where the step after this boundary reads; None: where the last ended."""
  before, step = turn.state.account, turn.state.boundary
  if before.offered is None and len(before.ranges) < 2:
    return None
  account = before.after(step)
  if account.offered is not None:
    account = account.taken(step)
    turn.set(taken=m.Taken(account.offers, step))
  elif len(account.ranges) == len(before.ranges):
    return None
  turn.set(account=account)
  return account.ranges[0]
