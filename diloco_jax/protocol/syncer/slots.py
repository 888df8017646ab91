"""Answers an island on a fixed schedule that waits for a merge in vain."""

from diloco_jax.protocol import messages as m
from diloco_jax.protocol.syncer import policies
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.turn import Turn


def answer(turn: Turn, index: int, report: m.Report) -> None:
  """Tell an island that the slot it waits for will not come."""
  island = turn.islands[index]
  if island.status == s.ENTERING:
    _tell_lapsed(turn, island, report)
  if report.state != m.WAITING or report.slot < 0:
    return
  policy = policies.of(turn)
  if policy.slot_is_due(turn, island, report.slot):
    return
  # A slot that made a version ends the wait by that version, which is re-sent
  # until it is reported; a skipped slot needs a word, and so does one whose
  # version the island held before it captured the slot.
  fragment = report.slot % len(turn.fragments)
  newest = policy.merged_slot(turn.fragments[fragment], island)
  held = report.versions[fragment] if report.versions else None
  has_it = held is not None and held >= policy.wanted(turn, island, fragment)
  if newest < report.slot or has_it:
    turn.send(
      island.peer,
      m.Closed(island=index, incarnation=island.incarnation, slot=report.slot),
    )


def _tell_lapsed(turn: Turn, island: s.Island, report: m.Report) -> None:
  """An island that waits in lock step may wait for what nobody will give.

  It is let in again when it holds every fragment, but holds back those of
  later slots until it comes to their steps.
  """
  if report.state == m.WAITING:
    told = island.id, island.incarnation, island.membership.starts
    turn.send(island.peer, m.Lapsed(*told))
