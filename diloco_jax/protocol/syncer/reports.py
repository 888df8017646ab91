"""Keeps what each island has said about itself, in `Island.report`.

An island reports after its steps, and as a heartbeat. Every report has totals
instead of changes, so the next one makes up for one that was lost.
"""

from diloco_jax.protocol import messages as m
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.turn import Turn


def record(turn: Turn, island: s.Island, report: m.Report) -> s.Island:
  """Takes over a report that is newer than the last one."""
  old = island.report
  # Large models take long to arrive, so each fragment counts as progress.
  arrives = report.state == m.RESTORING and report.versions not in (
    (),
    old.versions,
  )
  has_changed = report.state != old.state or arrives
  return turn.update_island(
    island.id,
    'report',
    seq=report.seq,
    reported_at=turn.now,
    state=report.state,
    state_since=turn.now if has_changed else old.state_since,
    step=max(report.step, old.step),
    stepped_at=turn.now if report.step > old.step else old.stepped_at,
    dispatched=max(old.dispatched, report.step + report.ahead),
    tokens=max(report.tokens, old.tokens),
    baseline=old.baseline or island.status == s.LIVE,
    versions=report.versions or old.versions,
    slot=report.slot,
    captured_slot=report.captured_slot,
    loss=report.loss,
    healthy=report.healthy,
    has_inner_state=report.has_inner_state,
    draining=report.draining,
    closing=report.closing,
    shares_budget=report.shares_budget,
    at_end=report.at_end,
  )


def on_heartbeat(turn: Turn, index: int) -> None:
  """Notes a report whose content a recovering syncer cannot use yet."""
  turn.update_island(index, 'report', reported_at=turn.now)


def on_anchors(turn: Turn, answer: m.Anchors) -> None:
  """Takes over what an island has told a recovering syncer."""
  turn.update_island(
    answer.island,
    'report',
    state_since=turn.now,
    step=answer.step,
    tokens=answer.tokens,
    versions=answer.versions,
    baseline=False,
  )


def on_started(turn: Turn, index: int) -> None:
  turn.update_island(index, 'report', baseline=False, captured_slot=-1)


def on_merged(turn: Turn, c: m.Contribution) -> None:
  """A contribution can hold steps that no report has named yet."""
  if c.step > turn.islands[c.island].report.dispatched:
    turn.update_island(c.island, 'report', dispatched=c.step)


def time_state_from(turn: Turn, index: int, since: float) -> None:
  """Restarts the time limit of the state that an island has declared."""
  turn.update_island(index, 'report', state_since=since)
