"""The interface of a policy, which decides when a round opens and whom it awaits.

All rounds close by the same rule, `rounds.evaluate`. A policy's `Opening` gives that
rule its quorum and its timeout.
"""

import abc
from collections.abc import Collection, Iterator
from typing import NamedTuple

from diloco_jax.protocol import messages as m
from diloco_jax.protocol.syncer import columns
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.turn import Turn


class Opening(NamedTuple):
  """A round that is due.

  Attributes:
    fragment: The fragment that it merges.
    slot: Its place in the order of the fragments' turns, or -1 for a final round.
    members: The islands that it asks and waits for.
    quorum: The contributions after which it waits only for a grace window. With 0,
      it needs all members.
    timeout_at: When it closes even without a quorum.
    owner: The only training island that gets its result at once, or -1 for all.
    is_late: Whether the delay of its opening stretches the period.
  """

  fragment: int
  slot: int
  members: list[int]
  quorum: int = 0
  timeout_at: float = s.NEVER
  owner: int = -1
  is_late: bool = False


class Policy(abc.ABC):
  """The defaults are for rounds that all islands share.

  Attributes:
    has_fixed_schedule: Whether islands capture at given steps, wait for the merge τ
      steps later, and stop at `steps`. Otherwise they capture when they are asked.
  """

  has_fixed_schedule: bool
  # Whether islands keep their unmerged steps when all machines resume together.
  resumes_unmerged_steps = False

  @abc.abstractmethod
  def due(self, turn: Turn) -> Iterator[Opening]:
    """Yields the rounds that are due. The caller opens each before it goes on."""

  def final_rounds(
    self, fragment: int, members: list[int], ends_at: float
  ) -> Iterator[Opening]:
    """Yields the last rounds of a fragment, once a shared budget is spent."""
    yield Opening(fragment, -1, members, timeout_at=ends_at)

  def on_report(self, turn: Turn, before: s.Island, report: m.Report) -> None:
    """Takes note of an island's steps. `before` predates the report."""
    del turn, before, report

  def slot_is_due(self, turn: Turn, island: s.Island, slot: int) -> bool:
    """Returns whether a slot that an island waits for can still be merged."""
    slots = turn.state.slots
    is_open = any(x.slot == slot for x in turn.rounds.values())
    return is_open or slot >= slots.next_slot or slot in slots.retries

  def next_slot_for(self, turn: Turn, island: s.Island) -> int:
    """Returns the first slot of an island that starts now."""
    slots = turn.state.slots
    pending = [x.slot for x in turn.rounds.values() if not x.drain]
    return min([slots.next_slot, *slots.retries, *pending])

  def steps_missed(self, turn: Turn, island: s.Island) -> int:
    """Returns the steps that a newcomer leaves out under a shared budget."""
    return 0

  def merged_slot(self, piece: s.Fragment, island: s.Island) -> int:
    """Returns the newest slot of an island that is merged into a fragment."""
    return piece.slot

  def wanted(self, turn: Turn, island: s.Island, fragment: int) -> m.Version:
    """Returns the oldest version with which an island needs no broadcast."""
    return turn.fragments[fragment].version

  def is_stale(
    self, turn: Turn, index: int, fragment: int, base: m.Version
  ) -> bool:
    """Returns whether steps from a version are too old to be merged."""
    if turn.settings.staleness_max < 0:
      return False
    piece = turn.fragments[fragment]
    missed = piece.version.merges - base.merges
    # Versions for which the island had no step to give do not make it stale.
    missed -= sum(x > base.merges for x in piece.declined.get(index, ()))
    return missed / self._merges_per_period(turn) > turn.settings.staleness_max

  def _merges_per_period(self, turn: Turn) -> int:
    return 1


def _captured_on_the_way(island: s.Island) -> int | None:
  report = island.report
  may_be_done = report.state == m.WAITING and report.slot < 0
  is_on_the_way = columns.is_live(island) and not may_be_done
  return report.captured_slot if is_on_the_way else None


def unfinished_slots(turn: Turn) -> Collection[int]:
  """Returns the newest captured slots of live islands that cannot be at their end."""
  return turn.column(_captured_on_the_way).groups


def at_its_end(turn: Turn, island: s.Island) -> bool:
  """Returns whether an island on a fixed schedule has taken all of its steps."""
  report = island.report
  if report.state != m.WAITING or report.slot >= 0:
    return False
  if report.closing and turn.settings.shares_budget:
    return True
  if turn.state.steps.is_shared and report.shares_budget:
    return report.draining
  if turn.settings.repeats_lost_steps:
    return report.at_end
  return report.step >= turn.settings.own_steps
