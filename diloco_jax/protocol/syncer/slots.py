"""Numbered slots of the modes that wait, and the answers to waiting islands."""

from diloco_jax.protocol import messages as m
from diloco_jax.protocol.settings import EACH
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.turn import Turn


def slot_is_due(turn: Turn, island: s.Island, slot: int) -> bool:
  """Whether a slot is open, to be retried, or not opened yet."""
  state = turn.state
  if turn.settings.mode == EACH:
    open_slots = [x.slot for x in turn.rounds.values() if x.owner == island.id]
    return slot in open_slots or slot > island.opened_slot
  return (
    slot >= state.next_slot
    or slot in state.retries
    or any(x.slot == slot for x in turn.rounds.values())
  )


def next_slot_for(turn: Turn, island: s.Island) -> int:
  """The slot of a newcomer: the lowest open or to be retried, or the next."""
  if turn.settings.mode == EACH:
    return island.opened_slot + 1
  state = turn.state
  pending = [x.slot for x in turn.rounds.values() if not x.drain]
  return min([state.next_slot, *state.retries, *pending])


def at_its_end(turn: Turn, island: s.Island) -> bool:
  """Lock step: it has made its steps and waits to be drained."""
  return (
    island.state == m.WAITING
    and island.slot < 0
    and island.step >= turn.settings.own_steps
  )


def answer(turn: Turn, index: int, report: m.Report) -> None:
  """Tell an island that the slot it waits for will not come."""
  island = turn.islands[index]
  if island.status == s.ENTERING:
    _tell_lapsed(turn, island, report)
  if report.state != m.WAITING or report.slot < 0:
    return
  if slot_is_due(turn, island, report.slot):
    return
  # A slot that made a version ends the wait by that version, which is re-sent
  # until it is reported; a skipped slot needs a word, and so does one whose
  # version the island held before it captured the slot.
  fragment = report.slot % len(turn.fragments)
  piece = turn.fragments[fragment]
  newest = piece.slot
  if turn.settings.mode == EACH:
    own = piece.included.get(index)
    fits = own is not None and own.incarnation == island.incarnation
    newest = own.slot if fits and own is not None else -1
  held = report.versions[fragment] if report.versions else None
  has_it = held is not None and held >= turn.wanted(island, fragment)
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
    told = island.id, island.incarnation, island.starts
    turn.send(island.peer, m.Lapsed(*told))
