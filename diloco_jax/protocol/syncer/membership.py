"""Joining, leases, reports, leaving (rule 7)."""

from diloco_jax.protocol import messages as m
from diloco_jax.protocol import mixing
from diloco_jax.protocol import sample_ranges
from diloco_jax.protocol.syncer import accounting
from diloco_jax.protocol.syncer import broadcasts
from diloco_jax.protocol.syncer import budget
from diloco_jax.protocol.syncer import pacing
from diloco_jax.protocol.syncer import policies
from diloco_jax.protocol.syncer import presence
from diloco_jax.protocol.syncer import reports
from diloco_jax.protocol.syncer import rounds
from diloco_jax.protocol.syncer import slots
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.data import data_sets
from diloco_jax.protocol.syncer.data import epochs
from diloco_jax.protocol.syncer.data import samples
from diloco_jax.protocol.syncer.guard import consensus
from diloco_jax.protocol.syncer.guard import deviation
from diloco_jax.protocol.syncer.guard import quarantine
from diloco_jax.protocol.syncer.recovery import restarts
from diloco_jax.protocol.syncer.recovery import state_transfer
from diloco_jax.protocol.syncer.turn import Turn
from diloco_jax.protocol.syncer.unequal import progress as progress_lib
from diloco_jax.protocol.syncer.unequal import speeds

CONNECTED = (s.ENTERING, s.READY, s.LIVE, s.QUARANTINED)


def welcome(turn: Turn, index: int, seed_wanted: bool = False) -> None:
  island = turn.islands[index]
  turn.send(
    island.peer,
    m.Welcome(
      island=index,
      incarnation=island.incarnation,
      syncer_incarnation=turn.state.incarnation,
      entry=island.entry,
      versions=tuple(x.version for x in turn.fragments),
      lease_s=turn.limits.lease_s,
      report_every_s=turn.limits.report_every_s,
      seed_wanted=seed_wanted,
      from_anchors=island.admission.from_anchors,
    ),
  )
  if not seed_wanted and turn.fragments:
    broadcasts.offer_newest(turn, index)


def on_report(turn: Turn, peer: str, report: m.Report) -> None:
  island = turn.islands.get(report.island)
  if island is None:
    return
  if report.incarnation != island.incarnation:
    if report.incarnation < island.incarnation:
      turn.send(
        peer,
        m.Superseded(island=island.id, incarnation=island.incarnation),
      )
    return
  if report.seq <= island.report.seq or island.status == s.LEFT:
    return
  if turn.state.ending.params_digest:
    say_finished(turn, peer)
  if len(report.versions) not in (0, len(turn.fragments)):
    return
  progress = report.step > island.report.step
  presence.set_connection(turn, island.id, peer)
  island = _record(turn, island, report)
  if island.status == s.LAPSED and (progress or report.state != m.TRAINING):
    is_ready = report.state != m.PREPARING and _holds_all(turn, island)
    if (
      is_ready
      and turn.state.first_start.started
      and data_sets.is_divided(turn, island.id)
    ):
      if rounds.owes_nothing(turn, island):
        readmit(turn, island.id)
    else:
      presence.change(turn, island.id, s.ENTERING)
  _attend_newcomer(turn, turn.islands[island.id])
  island = turn.islands[island.id]
  if island.status == s.ENTERING and _may_start(turn, island):
    presence.change(turn, island.id, s.READY, presence.lease(turn))
    if turn.state.first_start.first_ready_at < 0 and not island.is_evaluator:
      turn.update('first_start', first_ready_at=turn.now)
    start_ready(turn)
  island = turn.islands[island.id]
  lost_start = report.state == m.RESTORING or report.reverted
  waited = turn.now - island.membership.started_at >= turn.resend_after(island)
  if island.status == s.LIVE and lost_start and waited:
    _send_start(turn, island.id)
  broadcasts.offer_newest(turn, island.id)
  if island.trust.wild:
    quarantine.ask_to_revert(turn, island)
  slots.answer(turn, island.id, report)
  samples.attend(turn, turn.islands[island.id])


def _record(turn: Turn, before: s.Island, report: m.Report) -> s.Island:
  """Lets each rule take its part of a report, and returns the updated island."""
  since = reports.record(turn, before, report).report.state_since
  accounting.on_report(turn, report)
  policies.of(turn).on_report(turn, before, report)
  speeds.on_step_time(turn, before, report)
  if turn.settings.tells_progress or turn.settings.shares_budget:
    speeds.on_report(turn, before, report)
  broadcasts.on_report(turn, before, report)
  deviation.on_report(turn, before, report)
  consensus.on_report(turn, before, report)
  if report.step > before.report.step or _state_is_valid(
    turn, before, report, since
  ):
    presence.renew(turn, turn.islands[before.id])
  return turn.islands[before.id]


def _attend_newcomer(turn: Turn, island: s.Island) -> None:
  """Notes since when an island has lacked only a peer's state, and asks for it."""
  is_joining = (
    island.status == s.ENTERING and island.report.state != m.PREPARING
  )
  if is_joining and _holds_all(turn, island):
    state_transfer.on_model_arrived(turn, island)
  state_transfer.attend(turn, island.id)


def _holds_all(turn: Turn, island: s.Island) -> bool:
  """Every fragment, and none without the work that its index gave to Θ.

  Nor with work for which it was quarantined, or on samples that others have.

  A restored checkpoint may hold steps as pending that a merge has taken in
  since; the version that this merge made must have replaced them.
  """
  if (
    not island.report.versions
    or island.trust.wild
    or not samples.has_samples(turn, island)
  ):
    return False
  if samples.owed(turn, island.id, island.incarnation):
    return False
  oldest = m.Version(turn.state.incarnation, 0)
  for piece, held in zip(turn.fragments, island.report.versions, strict=True):
    own = piece.included.get(island.id)
    if held < oldest or (own is not None and held < own.version):
      return False
  return True


def _may_start(turn: Turn, island: s.Island) -> bool:
  waits = island.entry == m.PEER_STATE and not island.report.has_inner_state
  return (
    _holds_all(turn, island)
    and not waits
    and island.report.state != m.PREPARING
  )


def _state_is_valid(
  turn: Turn, island: s.Island, report: m.Report, since: float
) -> bool:
  """Whether a declared state renews the lease: the syncer can check it."""
  limits = turn.limits
  if report.state == m.IDLE:
    account = turn.state.ledger.accounts.get(island.id)
    return account is not None and account.data is not None
  if report.state == m.WAITING:
    if turn.settings.stops_by_steps:
      # While the run is open it is closing, or waits for another shard.
      patient = turn.now - since <= limits.drain_timeout_s
      ending = turn.state.phase != s.OPEN
      return patient or ending or budget.is_closing(turn, island)
    if report.slot < 0:  # at the end of its steps, waiting to be drained
      return policies.of(turn).has_fixed_schedule
    return policies.of(turn).slot_is_due(turn, island, report.slot)
  allowed = {
    m.COMPILING: limits.compiling_s,
    m.RESTORING: limits.restoring_s,
    m.PREPARING: limits.compiling_s + limits.restoring_s,
    m.SAVING: limits.saving_s,
    m.EVALUATING: limits.evaluating_s,
    m.PAUSED: limits.evaluating_s,
  }.get(report.state, 0.0)
  return turn.now - since <= allowed


def expect_returning(turn: Turn, islands: tuple[int, ...]) -> None:
  """Makes the start wait only for the islands that a resume restores."""
  own = frozenset(islands)
  turn.update('first_start', has_resumed=True, returning=own, unadmitted=own)
  turn.note('resumed', islands=islands)


def mark_returned(turn: Turn, index: int) -> None:
  """A later checkpoint of this island may be from any time."""
  if index in (unadmitted := turn.state.first_start.unadmitted):
    turn.update('first_start', unadmitted=unadmitted - {index})


def start_ready(turn: Turn) -> None:
  """Let islands train that hold every fragment.

  The first start waits until every configured island is ready, or until
  start_timeout after the first one, so that nobody sails on alone. Later
  ones start at once.
  """
  ready = list(turn.with_status(s.READY))
  if not ready:
    return
  state = turn.state
  if not state.first_start.started:
    waited = turn.now - state.first_start.first_ready_at
    missing = (
      turn.settings.islands - len(ready) - epochs.finished_and_absent(turn)
    )
    if state.first_start.has_resumed:
      missing = len(state.first_start.returning - {x.id for x in ready})
    if missing > 0 and waited < turn.limits.start_timeout_s:
      return
    mark_started(turn)
    if missing > 0:
      turn.note('started_without', missing=missing)
  for island in ready:
    samples.divide(turn, island.id)
  if turn.state.dividing:
    return
  for island in ready:
    restarts.warn_of_unused_checkpoint(turn, island)
    _start(turn, island.id)
    turn.note(
      'joined',
      island=island.id,
      incarnation=island.incarnation,
      entry=island.entry,
    )


def mark_started(turn: Turn) -> None:
  """From now on, an island that is ready does not wait for the others."""
  turn.update('first_start', started=True)


def on_divided(turn: Turn, key: str) -> None:
  """Starts the waiting islands once the event log has their data shards."""
  samples.on_divided(turn, key)
  if not turn.state.dividing and not turn.state.is_preempted:
    turn.note('data_plan', data=epochs.plan(turn))
    start_ready(turn)


def _start(turn: Turn, index: int) -> None:
  account = turn.state.ledger.accounts.get(index)
  settings = turn.settings
  shares_lane = account and not account.key and not account.held
  if shares_lane and not settings.shard:
    turn.note('shard_shared', island=index, lane=index % settings.lanes)
  island = turn.islands[index]
  presence.change(
    turn, index, s.LIVE, presence.lease(turn, island.speed.step_time_s)
  )
  pacing.set_credits(turn, index, settings.stride - settings.first_stride)
  reports.on_started(turn, index)
  rounds.on_started(turn, index)
  turn.update_island(index, 'membership', starts=island.membership.starts + 1)
  _send_start(turn, index)


def _send_start(turn: Turn, index: int) -> None:
  settings = turn.settings
  state = turn.state
  policy = policies.of(turn)
  island = turn.update_island(index, 'membership', started_at=turn.now)
  entry = island.entry
  if island.transfer.skips_moments:
    entry = state_transfer.entry_without_moments(island)
  needs_rewarm = entry == m.PARAMETERS_ONLY and island.totals.trained == 0
  rewarm_steps = settings.rewarm_steps
  if island.transfer.skips_moments and not rewarm_steps:
    rewarm_steps = state_transfer.REWARM_STEPS
  account = state.ledger.accounts.get(index, sample_ranges.Account())
  lane = account.ranges[-1].lane if account.ranges else index
  own = m.SampleRange(lane, settings.lanes, island.admission.begin, -1)
  if not 0 <= lane < settings.lanes:  # Without declared data, it shares a lane.
    begin = island.admission.first_step * account.batch
    own = own._replace(lane=index % settings.lanes, begin=begin)
  origin = state.ledger.origins.get(account.key)
  sources: mixing.Positions = ()
  if division := state.ledger.divisions.get(account.key):
    own = account.ranges[-1]._replace(lanes=division.lanes)
    if origin and origin.carried:
      sources = mixing.first_positions(
        origin.keys, origin.carried, division.shuffle, division.lanes
      )
  if settings.data_parallel:  # See `restarts.steps_read_again`.
    again = (account.since - island.admission.first_step) * account.batch
    own = own._replace(begin=max(0, own.begin - again))
  next_slot = policy.next_slot_for(turn, island)
  is_shared = state.steps.is_shared and island.report.shares_budget
  turn.send(
    island.peer,
    m.Start(
      island=index,
      incarnation=island.incarnation,
      global_step=state.global_step,
      rewarm_steps=rewarm_steps if needs_rewarm else 0,
      entry=entry if island.transfer.skips_moments else '',
      next_slot=next_slot,
      merged_steps=restarts.merged_steps(turn, island, next_slot),
      steps_missed=policy.steps_missed(turn, island) if is_shared else 0,
      stop_step=settings.own_steps
      if policy.has_fixed_schedule and not is_shared
      else -1,
      samples=own,
      shuffle=division.shuffle if division else None,
      seq=island.membership.starts,
      mixtures=origin.earlier if origin else (),
      sources=sources,
      idle=epochs.mostly_idles(turn, island),
      progress=progress_lib.current(turn)
      if settings.tells_progress or is_shared
      else None,
      tokens=turn.fragments[0].budget_tokens(settings),
    ),
  )


def readmit(turn: Turn, index: int) -> None:
  """Take a lapsed or quarantined island back under its incarnation."""
  island = turn.islands[index]
  turn.note('readmitted', island=index, incarnation=island.incarnation)
  _start(turn, index)
  broadcasts.offer_newest(turn, index)


def on_leave(turn: Turn, message: m.Leave) -> None:
  island = turn.islands.get(message.island)
  if island is None or island.incarnation != message.incarnation:
    return
  if island.status == s.LEFT:
    return
  presence.change(turn, island.id, s.LEFT)
  broadcasts.forget(turn, island.id)
  turn.note(
    'left',
    island=island.id,
    incarnation=island.incarnation,
    reason=message.reason,
    **accounting.books(island),
  )
  rounds.drop_from_open(turn, island.id, island.incarnation, 'left')


def on_peer_lost(turn: Turn, peer: str) -> None:
  """What was on its way to this connection is lost; `tick` decides the rest."""
  for key in sorted(turn.islands):
    island = turn.islands[key]
    if island.peer != peer:
      continue
    presence.on_disconnected(turn, key)
    broadcasts.on_disconnected(turn, island)
    rounds.unask(turn, key)


def must_reconnect(turn: Turn, island: s.Island) -> bool:
  """Returns whether a live island's lease ends unless it reconnects soon."""
  is_cut_off = not island.peer and island.lost_at != s.NEVER
  return (
    turn.settings.reconnect_s > 0 and island.status == s.LIVE and is_cut_off
  )


def has_hung_up(turn: Turn, island: s.Island) -> bool:
  """Returns whether a live island's time to reconnect is over."""
  away_s = turn.now - island.lost_at
  return must_reconnect(turn, island) and away_s > turn.settings.reconnect_s


def tick(turn: Turn) -> None:
  """Leases, quarantine, the first start."""
  for key in sorted(turn.islands):
    island = turn.islands[key]
    # A heartbeat is no progress.
    silent = turn.now - max(island.report.stepped_at, island.since)
    served = quarantine.is_served(turn, island)
    # Who has not answered by the end of a quarantine may not be there.
    leased = island.status == s.LIVE or (served and island.trust.wild)
    if has_hung_up(turn, island) or (leased and turn.now > island.lease_until):
      presence.change(turn, key, s.LAPSED)
      turn.note(
        'lapsed',
        island=key,
        incarnation=island.incarnation,
        silent_s=round(silent, 3),
        **({'disconnected': True} if not island.peer else {}),
      )
      rounds.drop_from_open(turn, key, island.incarnation, 'lapsed')
    elif (
      island.status in (s.ENTERING, s.READY)
      and turn.now > island.lease_until
      and not island.is_evaluator
    ):
      presence.change(turn, key, s.LAPSED)
    elif island.status == s.ENTERING:
      state_transfer.attend(turn, key)
    elif served and not island.trust.wild and rounds.owes_nothing(turn, island):
      readmit(turn, key)
  start_ready(turn)


def say_finished(turn: Turn, peer: str) -> None:
  """The run is over; said again to whoever seems not to know."""
  state = turn.state
  turn.send(
    peer,
    m.Finished(
      reason=state.ending.end_reason,
      global_step=state.global_step,
      versions=tuple(x.version for x in turn.fragments),
    ),
  )
