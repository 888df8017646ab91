"""How a run ends: drain, export, goodbye (rule 8).

A preempted syncer exports too, but says no goodbye, so that its islands treat
it as crashed and wait for its successor.
"""

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.settings import RECONFIGURED
from diloco_jax.protocol.settings import TERMINATED
from diloco_jax.protocol.syncer import accounting
from diloco_jax.protocol.syncer import budget
from diloco_jax.protocol.syncer import drain
from diloco_jax.protocol.syncer import membership
from diloco_jax.protocol.syncer import pacing
from diloco_jax.protocol.syncer import policies
from diloco_jax.protocol.syncer import slot_order
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer import tape_reader
from diloco_jax.protocol.syncer.data import data_changes
from diloco_jax.protocol.syncer.data import epochs
from diloco_jax.protocol.syncer.policies.base import at_its_end
from diloco_jax.protocol.syncer.policies.base import unfinished_slots
from diloco_jax.protocol.syncer.recovery import restarts
from diloco_jax.protocol.syncer.turn import Turn
from diloco_jax.protocol.syncer.unequal import speeds
from diloco_jax.protocol.syncer.unequal import uploads


def maybe_drain(turn: Turn) -> None:
  """At the last global step or the token budget: ask everyone once more."""
  state, settings = turn.state, turn.settings
  if state.phase == s.OPEN and state.ending.ended_elsewhere and not turn.live():
    _drain(turn, state.ending.ended_elsewhere)
    return
  if state.phase != s.OPEN or not state.first_start.started:
    return
  is_fixed = policies.of(turn).has_fixed_schedule
  if not is_fixed and (state is turn.before or settings.shard):
    return  # nothing has been counted, or it is for the coordinator to tell
  tokens = -1 if settings.shard else settings.token_budget
  reason = ''
  if state.global_step >= state.length:
    reason = 'steps'
  elif 0 <= tokens <= state.tokens_merged:
    reason = 'token_budget'
  elif is_fixed and not unfinished_slots(turn):
    live = turn.live()
    if live and all(at_its_end(turn, x) for x in live):
      reason = 'steps'
  if reason:
    _drain(turn, reason)


def on_told(turn: Turn, reason: str) -> None:
  """Another shard has begun to end the run: one ends, all end as it did."""
  if reason == RECONFIGURED:  # That shard has dismissed one island only.
    return
  if turn.state.phase == s.OPEN and turn.settings.shards > 1:
    _drain(turn, reason)


def on_ended_elsewhere(turn: Turn, reason: str) -> None:
  turn.update('ending', ended_elsewhere=reason)


def on_returned(turn: Turn) -> None:
  """Ends a syncer that has started in a complete run."""
  turn.update('ending', returned=True)
  say_goodbye(turn)


def enter(turn: Turn, phase: str, reason: str) -> None:
  """Changes the phase, and the reason for which the run ends."""
  turn.enter(phase)
  turn.update('ending', end_reason=reason)


def _drain(turn: Turn, reason: str) -> None:
  enter(turn, s.DRAINING, reason)
  drain.set_deadline(turn, turn.now + _drain_timeout_s(turn))
  drain.plan(turn, range(turn.settings.fragments))
  slot_order.drop_retries(turn)
  turn.note('draining', reason=reason, global_step=turn.state.global_step)
  if turn.settings.stops_by_steps:
    for island in turn.live():
      budget.tell(turn, island)


def _drain_timeout_s(turn: Turn) -> float:
  if turn.settings.stops_by_steps:
    return max(turn.limits.drain_timeout_s, pacing.timeout_s(turn))
  return turn.limits.drain_timeout_s


def on_committed(turn: Turn, drained: s.Round) -> None:
  """Gives the drain more time after a merge that nobody was late for.

  The final merges of a large model then take as long as they need, while an
  island that never answers delays the end only once.
  """
  if turn.state.phase != s.DRAINING or not turn.settings.stops_by_steps:
    return
  if drained.reason != s.ALL_IN:
    return
  ends_at = max(turn.state.drain.ends_at, turn.now + _drain_timeout_s(turn))
  drain.move_deadline(turn, ends_at)


def _is_short_of_steps(turn: Turn) -> bool:
  """Returns whether steps were lost in the drain that others can make up.

  Other shards may have finished already, so a sharded run does not reopen.
  """
  state, settings = turn.state, turn.settings
  if not settings.stops_by_steps or settings.shards > 1:
    return False
  short = (
    state.ending.end_reason == 'steps' and state.steps.steps_made < state.budget
  )
  return short and any(x.peer and not x.report.closing for x in turn.live())


def interrupt(turn: Turn, reason: str) -> None:
  """A stop or a preemption: open rounds are void, Θ is exported as it is."""
  state = turn.state
  if state.phase in (s.EXPORTING, s.FINISHED):
    turn.update('ending', is_hurried=True)
    return
  if reason == TERMINATED and is_stopped(turn):  # It stays a stop.
    return
  if state.phase in (s.SEEDING, s.RECOVERING):
    enter(turn, s.FINISHED, reason)
    if turn.state.is_preempted:
      _vanish(turn)
      return
    turn.note('finished', reason=reason, global_step=0, merges=0,
              params_digest='')  # fmt: skip
    turn.act(a.Stop(reason=reason))
    return
  for rnd in list(turn.rounds.values()):
    if rnd.phase == s.COLLECTING:
      for member in rnd.members:
        if member.contribution is not None:
          turn.release(member.contribution.payload)
      turn.end_round(rnd.id)
  enter(turn, s.DRAINING, reason)
  drain.set_deadline(turn, turn.now + turn.limits.drain_timeout_s)
  drain.plan(turn, ())


def is_stopped(turn: Turn) -> bool:
  """Returns whether this syncer is ending before the run is complete."""
  return turn.state.ending.end_reason not in ('', *tape_reader.DONE)


def _vanish(turn: Turn) -> None:
  turn.enter(s.FINISHED)
  turn.note('preempted', global_step=turn.state.global_step)
  turn.act(a.Stop(reason=TERMINATED))


def maybe_export(turn: Turn) -> None:
  state = turn.state
  if state.phase != s.DRAINING or turn.rounds:
    return
  if state.drain.to_drain and turn.live():
    return
  if _is_short_of_steps(turn) or restarts.has_lost_last_steps(turn):
    enter(turn, s.OPEN, '')
    drain.set_deadline(turn, s.NEVER)
    made = state.steps.steps_made if state.counts_steps else state.global_step
    turn.note('reopened', steps_left=state.budget - made)
    for island in turn.live():
      budget.tell(turn, island)
    return
  for index in sorted(state.uploads):
    uploads.cancel(turn, index)
  turn.enter(s.EXPORTING)
  drain.plan(turn, ())
  turn.act(a.Export(global_step=state.global_step))


def on_exported(turn: Turn, digest: str) -> None:
  """A syncer that comes back from here on finds the run at its end."""
  state = turn.state
  assert state.phase == s.EXPORTING
  turn.update('ending', exported=digest)
  usage, missing = epochs.usage(turn), epochs.never_joined(turn)
  if usage:
    turn.note('data_total', data=usage, never_joined=missing)
    data_changes.note_rows_read(turn)
  is_short = state.ending.end_reason == 'steps' and (
    missing or any(x.unread for x in usage)
  )
  if is_short and epochs.is_mostly_unread(turn):
    turn.note('data_mostly_unread')
  completed = 0.0 if is_short else turn.settings.epochs
  turn.act(
    a.WriteTape(
      key=f'exported:{state.incarnation}',
      fields=(
        ('params_digest', digest),
        ('reason', state.ending.end_reason),
        ('global_step', state.global_step),
        ('steps', state.length),
        *([('epochs', completed)] if completed else []),
      ),
    )
  )


def say_goodbye(turn: Turn) -> None:
  """Θ is on disk and the tape says so: islands may hear of it."""
  if turn.state.is_preempted:
    _vanish(turn)
    return
  turn.update('ending', params_digest=turn.state.ending.exported)
  drain.set_deadline(turn, turn.now + turn.limits.leave_s)
  for key in sorted(turn.islands):
    island = turn.islands[key]
    if island.status != s.LEFT:
      membership.say_finished(turn, island.peer)


def _evaluates(turn: Turn, island: s.Island) -> bool:
  """Returns whether a complete run waits for an island's final evaluation."""
  return (
    turn.state.ending.end_reason in tape_reader.DONE
    and not turn.state.ending.is_hurried
    and island.report.state == m.EVALUATING
    and turn.now - island.report.reported_at <= turn.limits.lease_s
    and turn.now - island.report.state_since <= turn.limits.evaluating_s
  )


def maybe_stop(turn: Turn) -> None:
  """Finished once everyone has left, or has had time to."""
  state = turn.state
  if state.phase != s.EXPORTING or not state.ending.params_digest:
    return
  # A syncer that came back at the end has not heard of anybody yet.
  gone = (s.LEFT,) if state.ending.returned else (s.LEFT, s.LAPSED)
  here = [
    x
    for x in turn.islands.values()
    if x.status not in gone
    and (x.peer or not x.is_evaluator)
    and not (x.id in state.drain.unresponsive and speeds.may_hang(turn, x))
  ]
  if any(_evaluates(turn, x) for x in here):
    drain.set_deadline(turn, turn.now + turn.limits.leave_s)
  if here and turn.now < turn.state.drain.ends_at:
    return
  everyone = (*state.past, *(turn.islands[k] for k in sorted(turn.islands)))
  accounting.note_totals(turn, [x for x in everyone if not x.is_evaluator])
  turn.enter(s.FINISHED)
  turn.note(
    'finished',
    reason=state.ending.end_reason,
    global_step=state.global_step,
    merges=state.merges,
    params_digest=state.ending.params_digest,
  )
  turn.act(a.Stop(reason=state.ending.end_reason))
