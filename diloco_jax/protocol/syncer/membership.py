"""Joining, leases, reports, leaving (rule 7)."""

from collections.abc import Sequence
import itertools
import operator

from diloco_jax.protocol import messages as m
from diloco_jax.protocol import mixing
from diloco_jax.protocol import sample_ranges
from diloco_jax.protocol.settings import CATCH_UP
from diloco_jax.protocol.settings import FREE
from diloco_jax.protocol.settings import LEASE_STEPS
from diloco_jax.protocol.settings import POOLING
from diloco_jax.protocol.settings import POSITIONS
from diloco_jax.protocol.settings import SITES
from diloco_jax.protocol.syncer import budget
from diloco_jax.protocol.syncer import catch_up
from diloco_jax.protocol.syncer import data_sets
from diloco_jax.protocol.syncer import deviation
from diloco_jax.protocol.syncer import epochs
from diloco_jax.protocol.syncer import progress as progress_lib
from diloco_jax.protocol.syncer import quarantine
from diloco_jax.protocol.syncer import rounds
from diloco_jax.protocol.syncer import samples
from diloco_jax.protocol.syncer import schedule
from diloco_jax.protocol.syncer import slots
from diloco_jax.protocol.syncer import speeds
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer import state_transfer
from diloco_jax.protocol.syncer.turn import Turn

CONNECTED = (s.ENTERING, s.READY, s.LIVE, s.QUARANTINED)
_version = operator.attrgetter('version')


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
      from_anchors=island.from_anchors,
    ),
  )
  if not seed_wanted and turn.fragments:
    offer_newest(turn, index)


def offer_newest(turn: Turn, index: int) -> None:
  """Send every fragment that the island reports too old a version of."""
  versions = turn.islands[index].versions
  if not versions:
    for fragment in range(len(turn.fragments)):
      turn.broadcast(turn.islands[index], fragment)
    return
  # Nothing newer than the newest is wanted.
  newest = map(_version, turn.fragments)
  older = map(operator.lt, versions, newest)
  fragments = list(itertools.compress(itertools.count(), older))
  # Not all of them may be sent at once.
  if turn.settings.adaptive_timeouts or turn.settings.pools:
    fragments.sort(key=versions.__getitem__)
  island = turn.islands[index]
  has_choice = len(fragments) > 1 and turn.is_catching_up(island)
  # A link that cannot keep up would never get to the expensive fragments.
  if has_choice and turn.keeps_up(island):
    fragments.sort(key=lambda p: catch_up.cost(turn.fragments[p], island, p))
  for fragment in fragments:
    island = turn.islands[index]
    if versions[fragment] < turn.wanted(island, fragment):
      turn.broadcast(island, fragment)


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
  if report.seq <= island.seq or island.status == s.LEFT:
    return
  if turn.state.params_digest:
    say_finished(turn, peer)
  if len(report.versions) not in (0, len(turn.fragments)):
    return
  progress = report.step > island.step
  before, island = island, _record(turn, peer, island, report)
  if turn.settings.pools:
    _measure(turn, before, report)
  if turn.settings.revision >= CATCH_UP:
    _follow_downloads(turn, before, report)
  judges = turn.settings.pools or turn.state.allows_for_data
  if judges and report.loss is not None and progress:
    deviation.on_loss(turn, turn.islands[island.id], report.loss)
  if island.status == s.LAPSED and (progress or report.state != m.TRAINING):
    is_ready = report.state != m.PREPARING and _holds_all(turn, island)
    if (
      is_ready and turn.state.started and data_sets.is_divided(turn, island.id)
    ):
      if rounds.owes_nothing(turn, island):
        readmit(turn, island.id)
    else:
      turn.island(island.id, status=s.ENTERING, since=turn.now)
  _attend_newcomer(turn, turn.islands[island.id])
  island = turn.islands[island.id]
  if island.status == s.ENTERING and _may_start(turn, island):
    turn.island(
      island.id, status=s.READY, since=turn.now, lease_until=lease(turn)
    )
    if turn.state.first_ready_at < 0 and not island.is_evaluator:
      turn.set(first_ready_at=turn.now)
    start_ready(turn)
  island = turn.islands[island.id]
  lost_start = report.state == m.RESTORING or report.reverted
  waited = turn.now - island.started_at >= turn.resend_after(island)
  if island.status == s.LIVE and lost_start and waited:
    _send_start(turn, island.id)
  offer_newest(turn, island.id)
  if island.wild:
    quarantine.ask_to_revert(turn, island)
  slots.answer(turn, island.id, report)
  samples.attend(turn, turn.islands[island.id])


def _measure(turn: Turn, before: s.Island, report: m.Report) -> None:
  """Updates what is known of an island's speed and downlink."""
  speeds.on_report(turn, before, report)
  island, merges = turn.islands[before.id], turn.state.merges
  if not before.baseline:  # It has just been started.
    turn.island(island.id, merged_at=(merges, island.step))
  if adopted := len(before.sent) - len(island.sent):
    # The broadcasts behind an adopted one have been waiting, and are not lost.
    waited = itertools.dropwhile(island.sent.__contains__, before.sent)
    renewed = {
      p: (island.sent[p][0], turn.now) for p in waited if p in island.sent
    }
    times = (*island.adopted_at, *[merges] * adopted)[-len(turn.fragments) :]
    turn.island(island.id, sent={**island.sent, **renewed}, adopted_at=times)


def _follow_downloads(turn: Turn, before: s.Island, report: m.Report) -> None:
  """Takes note of the broadcasts that have arrived or were rejected."""
  if not before.sent and report.rejected == before.rejected:
    return
  island = turn.islands[before.id]
  sent = {
    p: (version, turn.now if p in report.arrived else sent_at)
    for p, (version, sent_at) in island.sent.items()
    if p in before.rejected or p not in report.rejected
  }
  island = turn.island(
    island.id,
    sent=sent,
    rejected=report.rejected,
    makes_start=island.makes_start and not report.rejected,
  )
  horizon = catch_up.steady_size(turn.fragments, turn.settings.sizes)
  downlink = catch_up.after_report(before, island, report, horizon)
  turn.island(island.id, downlink=downlink)


def _attend_newcomer(turn: Turn, island: s.Island) -> None:
  """Notes since when an island has lacked only a peer's state, and asks for it."""
  is_joining = island.status == s.ENTERING and island.state != m.PREPARING
  if is_joining and _holds_all(turn, island):
    turn.island(island.id, delayed_since=min(island.delayed_since, turn.now))
  state_transfer.attend(turn, island.id)


def lease(turn: Turn, step_time_s: float = 0.0) -> float:
  """Until when an island may be silent: some steps, where these are long."""
  steps_s = LEASE_STEPS * step_time_s
  return turn.now + max(turn.limits.lease_s, steps_s)


def _holds_all(turn: Turn, island: s.Island) -> bool:
  """Every fragment, and none without the work that its index gave to Θ.

  Nor with work for which it was quarantined, or on samples that others have.

  A restored checkpoint may hold steps as pending that a merge has taken in
  since; the version that this merge made must have replaced them.
  """
  if (
    not island.versions or island.wild or not samples.has_samples(turn, island)
  ):
    return False
  if samples.owed(turn, island.id, island.incarnation):
    return False
  oldest = m.Version(turn.state.incarnation, 0)
  for piece, held in zip(turn.fragments, island.versions, strict=True):
    own = piece.included.get(island.id)
    if held < oldest or (own is not None and held < own.version):
      return False
  return True


def _may_start(turn: Turn, island: s.Island) -> bool:
  waits = island.entry == m.PEER_STATE and not island.has_inner_state
  return _holds_all(turn, island) and not waits and island.state != m.PREPARING


def _record(
  turn: Turn, peer: str, island: s.Island, report: m.Report
) -> s.Island:
  """Take over what a report says: credits, lease, versions."""
  rise = report.step - island.step
  credits = island.credits
  if island.baseline and rise > 0 and turn.settings.mode == FREE:
    credits += rise
  state_since = island.state_since
  # Large models take long to arrive: each fragment counts as progress.
  arrives = report.state == m.RESTORING and (
    report.versions not in ((), island.versions)
  )
  if report.state != island.state or arrives:
    state_since = turn.now
  step_time_s = island.step_time_s
  call_steps = min(max(1, report.call_steps), turn.settings.budget)
  if report.step_time_s > 0:
    step_time_s = schedule.moving(
      step_time_s or None,
      report.step_time_s * call_steps,
      turn.limits.estimate_decay,
    )
  lease_until = island.lease_until
  if rise > 0 or _state_is_valid(turn, island, report, state_since):
    lease_until = max(lease_until, lease(turn, step_time_s))
  sent = island.sent
  if sent and report.versions:
    sent = {p: x for p, x in sent.items() if report.versions[p] < x[0]}
  return turn.island(
    island.id,
    peer=peer,
    seq=report.seq,
    reported_at=turn.now,
    step=max(report.step, island.step),
    tokens=max(report.tokens, island.tokens),
    baseline=island.baseline or island.status == s.LIVE,
    credits=credits,
    lease_until=lease_until,
    state=report.state,
    state_since=state_since,
    step_time_s=step_time_s,
    call_steps=call_steps,
    versions=report.versions or island.versions,
    sent=sent,
    repeats=island.repeats if len(sent) == len(island.sent) else 0,
    slot=report.slot,
    captured_slot=report.captured_slot,
    trained=report.trained_token_params,
    lost=report.lost_token_params,
    lost_steps=report.lost_steps,
    carried=report.carried_token_params,
    healthy=report.healthy,
    has_inner_state=report.has_inner_state,
    loss=report.loss,
    stepped_at=turn.now if rise > 0 else island.stepped_at,
    dispatched=max(island.dispatched, report.step + report.ahead),
    draining=report.draining,
    closing=report.closing,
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
      return turn.settings.mode != FREE
    return slots.slot_is_due(turn, island, report.slot)
  allowed = {
    m.COMPILING: limits.compiling_s,
    m.RESTORING: limits.restoring_s,
    m.PREPARING: limits.compiling_s + limits.restoring_s,
    m.SAVING: limits.saving_s,
    m.EVALUATING: limits.evaluating_s,
    m.PAUSED: limits.evaluating_s,
  }.get(report.state, 0.0)
  return turn.now - since <= allowed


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
  if not state.started:
    waited = turn.now - state.first_ready_at
    missing = (
      turn.settings.islands - len(ready) - epochs.finished_and_absent(turn)
    )
    if missing > 0 and waited < turn.limits.start_timeout_s:
      return
    turn.set(started=True)
    if missing > 0:
      turn.note('started_without', missing=missing)
  for island in ready:
    data_sets.divide(turn, island.id)
  if turn.state.dividing:
    return
  for island in ready:
    _start(turn, island.id)
    turn.note(
      'joined',
      island=island.id,
      incarnation=island.incarnation,
      entry=island.entry,
    )


def on_divided(turn: Turn, key: str) -> None:
  """Starts the waiting islands once the event log has their data shards."""
  turn.set(dividing=turn.state.dividing - {key})
  if not turn.state.dividing and not turn.state.is_preempted:
    turn.note('data_plan', data=epochs.plan(turn))
    start_ready(turn)


def _start(turn: Turn, index: int) -> None:
  account = turn.state.ledger.accounts.get(index)
  settings = turn.settings
  shares_lane = account and not account.key and not account.held
  if shares_lane and settings.revision >= POSITIONS and not settings.shard:
    turn.note('shard_shared', island=index, lane=index % settings.lanes)
  turn.island(
    index,
    status=s.LIVE,
    since=turn.now,
    lease_until=lease(turn, turn.islands[index].step_time_s),
    credits=turn.settings.stride - turn.settings.first_stride,
    baseline=False,
    captured_slot=-1,
    participating=False,
    starts=turn.islands[index].starts + 1,
  )
  _send_start(turn, index)


def _send_start(turn: Turn, index: int) -> None:
  settings = turn.settings
  state = turn.state
  island = turn.island(index, started_at=turn.now)
  entry = island.entry
  if island.skips_moments and settings.revision >= POSITIONS:
    entry = state_transfer.entry_without_moments(island)
  needs_rewarm = entry == m.PARAMETERS_ONLY and island.trained == 0
  rewarm_steps = settings.rewarm_steps
  if island.skips_moments and not rewarm_steps:
    rewarm_steps = state_transfer.REWARM_STEPS
  account = state.ledger.accounts.get(index, sample_ranges.Account())
  lane = account.ranges[-1].lane if account.ranges else index
  own = m.SampleRange(lane, settings.lanes, island.begin, -1)
  if not 0 <= lane < settings.lanes:  # Without declared data, it shares a lane.
    begin = island.first_step * account.batch
    own = own._replace(lane=index % settings.lanes, begin=begin)
  origin = state.ledger.origins.get(account.key)
  sources: mixing.Positions = ()
  if division := state.ledger.divisions.get(account.key):
    own = account.ranges[-1]._replace(lanes=division.lanes)
    if origin and origin.carried:
      sources = mixing.first_positions(
        origin.keys, origin.carried, division.shuffle, division.lanes
      )
  turn.send(
    island.peer,
    m.Start(
      island=index,
      incarnation=island.incarnation,
      global_step=state.global_step,
      rewarm_steps=rewarm_steps if needs_rewarm else 0,
      entry=entry if island.skips_moments else '',
      next_slot=slots.next_slot_for(turn, island),
      stop_step=-1 if settings.mode == FREE else settings.own_steps,
      samples=own,
      shuffle=division.shuffle if division else None,
      seq=island.starts,
      mixtures=origin.earlier if origin else (),
      sources=sources,
      idle=epochs.mostly_idles(turn, island),
      progress=progress_lib.current(turn) if settings.pools else None,
    ),
  )


def readmit(turn: Turn, index: int) -> None:
  """Take a lapsed or quarantined island back under its incarnation."""
  island = turn.islands[index]
  turn.note('readmitted', island=index, incarnation=island.incarnation)
  _start(turn, index)
  offer_newest(turn, index)


def on_leave(turn: Turn, message: m.Leave) -> None:
  island = turn.islands.get(message.island)
  if island is None or island.incarnation != message.incarnation:
    return
  if island.status == s.LEFT:
    return
  turn.island(island.id, status=s.LEFT, since=turn.now, sent={})
  turn.note(
    'left',
    island=island.id,
    incarnation=island.incarnation,
    reason=message.reason,
    **books(island),
  )
  rounds.drop_from_open(turn, island.id, island.incarnation, 'left')


def on_peer_lost(turn: Turn, peer: str) -> None:
  """What was on its way to this connection is lost; `tick` decides the rest."""
  for key in sorted(turn.islands):
    island = turn.islands[key]
    if island.peer != peer:
      continue
    repeats = island.repeats + 1
    turn.island(key, peer='', sent={}, repeats=repeats, lost_at=turn.now)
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
    silent = turn.now - max(island.reported_at, island.since)
    if turn.settings.revision >= POOLING:  # A heartbeat is no progress.
      silent = turn.now - max(island.stepped_at, island.since)
    served = quarantine.is_served(turn, island)
    # Who has not answered by the end of a quarantine may not be there.
    leased = island.status == s.LIVE or (served and island.wild)
    if has_hung_up(turn, island) or (leased and turn.now > island.lease_until):
      turn.island(key, status=s.LAPSED, since=turn.now)
      turn.note(
        'lapsed',
        island=key,
        incarnation=island.incarnation,
        silent_s=round(silent, 3),
        **(
          {'disconnected': True}
          if turn.settings.revision >= SITES and not island.peer
          else {}
        ),
      )
      rounds.drop_from_open(turn, key, island.incarnation, 'lapsed')
    elif (
      island.status in (s.ENTERING, s.READY)
      and turn.now > island.lease_until
      and not island.is_evaluator
    ):
      turn.island(key, status=s.LAPSED, since=turn.now)
    elif island.status == s.ENTERING:
      state_transfer.attend(turn, key)
    elif served and not island.wild and rounds.owes_nothing(turn, island):
      readmit(turn, key)
  start_ready(turn)


def say_finished(turn: Turn, peer: str) -> None:
  """The run is over; said again to whoever seems not to know."""
  state = turn.state
  turn.send(
    peer,
    m.Finished(
      reason=state.end_reason,
      global_step=state.global_step,
      versions=tuple(x.version for x in turn.fragments),
    ),
  )


def books(island: s.Island) -> dict[str, int]:
  """The last known books of an incarnation, for a syncer that comes back."""
  return {
    'step': island.step,
    'tokens': island.tokens,
    'trained': island.trained,
    'lost': island.lost,
    'lost_steps': island.lost_steps,
    'first_step': island.first_step,
    'carried': island.carried,
  }


def note_total(turn: Turn, island: s.Island) -> None:
  """Close the books of one incarnation.

  What its successor restored from a checkpoint is in the successor's books.
  """
  note_totals(turn, [island])


def note_totals(turn: Turn, islands: Sequence[s.Island]) -> None:
  """Does `note_total` for several incarnations, in linear time."""
  heirs = (*turn.state.past, *turn.islands.values())
  carried = {(x.id, x.incarnation - 1): x.carried for x in heirs}
  for x in islands:
    _note_total(turn, x, carried.get((x.id, x.incarnation), 0))


def _note_total(turn: Turn, island: s.Island, carried: int) -> None:
  lost = island.lost
  # An island that died may have given steps that it had not reported yet.
  trained = max(island.trained, island.merged + lost)
  carried = min(carried, trained - island.merged - lost)
  turn.note(
    'island_total',
    island=island.id,
    incarnation=island.incarnation,
    steps=island.step - island.first_step,
    tokens=island.tokens,
    trained_token_params=trained - carried,
    merged_token_params=island.merged,
    lost_token_params=lost,
    pending_token_params=trained - carried - island.merged - lost,
    lost_steps=island.lost_steps,
    alive=turn.islands.get(island.id) is island and island.status != s.LAPSED,
  )
