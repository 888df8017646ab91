"""A newcomer's inner state from a healthy peer (rule 10).

The syncer relays it. A donor that does not answer, leaves or is no longer
live is replaced; after `donors_max` of them the newcomer starts without.
"""

from diloco_jax.protocol import messages as m
from diloco_jax.protocol import payload_sizes
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.turn import Turn

REWARM_STEPS = 10  # For skipped moments, unless the run sets a warm-up.


def may_donate(turn: Turn, island: s.Island) -> bool:
  """Healthy, and its moments are worth having: not a newcomer itself."""
  made = island.report.step - island.admission.first_step
  ripe = max(turn.settings.period, turn.settings.rewarm_steps)
  return (
    island.status == s.LIVE
    and bool(island.peer)
    and island.report.healthy
    and island.report.has_inner_state
    and island.trust.offences == 0
    and made >= ripe
  )


def candidates(turn: Turn, asked: tuple[int, ...] = ()) -> list[s.Island]:
  """Islands that may donate and were not asked yet, the best one first."""
  size = sum(turn.settings.sizes) * turn.settings.shards
  if size > turn.limits.donation_params_max:
    return []  # with Adam's moments it would not go through as one message
  able = [x for x in turn.live() if x.id not in asked and may_donate(turn, x)]
  return sorted(able, key=lambda x: (-x.report.step, x.id))


def _patience_s(turn: Turn) -> float:
  """How long a donor may take: what it gives is larger than the parameters.

  By what the transfer of a fragment has taken so far; moments are up to twice
  the parameters, and go up and down.
  """
  transfer_s = turn.state.estimates.transfer_s or 0.0
  handling_s = turn.handling_s(2 * sum(turn.settings.sizes))
  transfers_s = 4 * turn.settings.fragments * transfer_s
  return turn.limits.donation_s + max(transfers_s, handling_s)


def entry_without_moments(newcomer: s.Island) -> str:
  """Returns where an island's optimizer state comes from, if not from a peer."""
  return (
    m.OWN_CHECKPOINT if newcomer.transfer.has_old_state else m.PARAMETERS_ONLY
  )


def _weigh_moments(turn: Turn, newcomer: s.Island, size: m.StateSize) -> bool:
  """Skips a peer's moments if they would delay an island for too long.

  The island's download of the model measures its link. The deadline covers what
  that cannot predict, such as a slow uplink of the peer.

  Returns:
    Whether a peer may be asked for its state now.
  """
  limit_s = max(
    turn.limits.donation_s, payload_sizes.STATE_PERIODS * turn.period_s()
  )
  has_model = newcomer.transfer.delayed_since != s.NEVER
  rate = newcomer.broadcasts.downlink.rate * turn.settings.shards
  if newcomer.transfer.donors:
    delay_s = turn.now - newcomer.transfer.delayed_since
  elif rate:
    delay_s = 2 * size.whole / rate  # To the syncer, and from it.
  else:
    return has_model
  if delay_s <= limit_s:
    return True
  if not has_model:
    return False
  entry = m.PEER_STATE if size.essential else entry_without_moments(newcomer)
  turn.island(newcomer.id, entry=entry)
  turn.update_island(
    newcomer.id, 'transfer', skips_moments=True, donors=(), is_relayed=False
  )
  turn.note(
    'moments_skipped',
    island=newcomer.id,
    incarnation=newcomer.incarnation,
    entry=entry,
    limit_s=round(limit_s, 1),
  )
  return entry == m.PEER_STATE


def on_model_arrived(turn: Turn, island: s.Island) -> None:
  """Notes since when a joining island has lacked only a peer's state."""
  turn.update_island(
    island.id,
    'transfer',
    delayed_since=min(island.transfer.delayed_since, turn.now),
  )


def on_progress(turn: Turn, index: int) -> None:
  """Keeps an island's donor, whose state is moving or queued."""
  turn.update_island(index, 'transfer', donor_asked_at=turn.now)


def attend(turn: Turn, index: int) -> None:
  """Ask the next donor if the last one is late, gone or not fit."""
  newcomer = turn.islands[index]
  if newcomer.entry != m.PEER_STATE or newcomer.report.has_inner_state:
    return
  if newcomer.status != s.ENTERING:
    return
  if not newcomer.admission.admitted:
    return  # It would drop a state that arrives before its Welcome.
  size = newcomer.transfer.state_size
  if (
    size and size.essential < size.whole and not newcomer.transfer.skips_moments
  ):
    if not _weigh_moments(turn, newcomer, size):
      return
    newcomer = turn.islands[index]
  if newcomer.transfer.donors:
    donor = turn.islands.get(newcomer.transfer.donors[-1])
    late = turn.now - newcomer.transfer.donor_asked_at > _patience_s(turn)
    if donor is not None and may_donate(turn, donor) and not late:
      return
  able = candidates(turn, newcomer.transfer.donors)
  if not able or len(newcomer.transfer.donors) >= turn.limits.donors_max:
    turn.island(index, entry=m.PARAMETERS_ONLY)
    turn.note(
      'no_donor', island=index, incarnation=newcomer.incarnation,
      asked=newcomer.transfer.donors,
    )  # fmt: skip
    return
  donor = able[0]
  turn.update_island(
    index,
    'transfer',
    donors=(*newcomer.transfer.donors, donor.id),
    donor_asked_at=turn.now,
    is_relayed=False,
  )
  turn.note(
    'donor_asked', island=index, incarnation=newcomer.incarnation,
    donor=donor.id,
  )  # fmt: skip
  turn.send(
    donor.peer,
    m.AskDonation(
      island=donor.id,
      incarnation=donor.incarnation,
      recipient=index,
      recipient_incarnation=newcomer.incarnation,
      without_moments=newcomer.transfer.skips_moments,
    ),
  )


def on_donation(turn: Turn, donation: m.Donation) -> None:
  """Pass it on, if it is the one that is waited for."""
  newcomer = turn.islands.get(donation.recipient)
  donor = turn.islands.get(donation.island)
  wanted = (
    newcomer is not None
    and donor is not None
    and newcomer.incarnation == donation.recipient_incarnation
    and donor.incarnation == donation.incarnation
    and newcomer.status == s.ENTERING
    and newcomer.entry == m.PEER_STATE
    and not newcomer.report.has_inner_state
    and newcomer.transfer.donors[-1:] == (donor.id,)
  )
  if wanted and newcomer is not None:
    priority = payload_sizes.state_priority(
      turn.settings,
      newcomer.transfer.state_size,
      newcomer.transfer.skips_moments,
    )
    turn.send(newcomer.peer, donation, priority)
    turn.update_island(
      newcomer.id, 'transfer', is_relayed=True, donor_asked_at=turn.now
    )
    turn.note(
      'donated', island=newcomer.id, incarnation=newcomer.incarnation,
      donor=donation.island, donor_step=donation.step,
    )  # fmt: skip
  turn.release(donation.payload)
