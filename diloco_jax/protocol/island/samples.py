"""Which samples an island reads next, and when it has to wait for them (rule 11).

The syncer *offers* ranges of samples. A finite range is a part of another island's
data. An open range replaces the island's own, which others have taken over.
"""

import dataclasses

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol import sample_ranges
from diloco_jax.protocol.island import state as i
from diloco_jax.protocol.island.turn import Turn


def begin(turn: Turn, start: m.Start) -> m.Start:
  """The first start, with the samples that are this island's by now."""
  state = turn.state
  own = state.account.ranges or (start.samples,)
  account = sample_ranges.Account(state.samples_per_step, state.boundary, own)
  turn.set(
    account=account._replace(offers=state.account.offers, data=state.data),
    stepped_at=turn.now,
  )
  first = own[0] if own[0].lane >= 0 else start.samples._replace(lane=0)
  return dataclasses.replace(
    start, samples=first, idle=start.idle or lacks_samples(turn.state)
  )


def lacks_samples(state: i.IslandState) -> bool:
  return bool(state.data) and not state.account.steps_left(
    state.boundary, state.epochs
  )


def idles(turn: Turn) -> bool:
  """Returns whether the next step has to wait for its samples or for its time."""
  state = turn.state
  if lacks_samples(state):
    return True
  if state.pace and state.pace.holds:
    turn.set(stepped_at=turn.now)  # Its interval begins when the wait ends.
    return True
  due_at = state.stepped_at + (state.pace.interval_s if state.pace else 0.0)
  if turn.now < due_at - 1e-6:
    turn.act(a.SetTimer('step', due_at))
    return True
  turn.set(stepped_at=turn.now)
  if state.state == m.IDLE:  # The first step may have to be compiled.
    turn.set(state=m.TRAINING if state.newest_step_s else m.COMPILING)
  return False


def on_offer(turn: Turn, offer: m.Offer) -> None:
  """Keep the newest offer for the next step boundary."""
  state = turn.state
  if not _is_readable(turn, offer.samples):
    return
  training = state.phase == i.TRAINING
  # A loan that has overtaken the start is offered again.
  in_time = training or offer.samples.is_open
  if offer.number <= state.account.offers or not in_time:
    return
  account = state.account._replace(
    offers=offer.number, offered=offer.samples, skips=offer.skips
  )
  turn.set(account=account)
  if not training:  # there are no boundaries yet, and nothing was read
    next_samples(turn)


def _is_readable(turn: Turn, x: m.SampleRange) -> bool:
  batch = turn.state.samples_per_step
  if not turn.state.borrows or batch <= 0 or x.begin < 0:
    return False
  whole = x.is_open or (x.begin < x.end and (x.end - x.begin) % batch == 0)
  if turn.state.data:
    return x == sample_ranges.NO_LANE or (whole and 0 <= x.lane < x.lanes)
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
  return account.ranges[0] if account.ranges[0].lane >= 0 else None
