"""Rules for a syncer whose event log was restored from an older copy.

The lost end of the log may have named incarnations of the syncer and of islands.
Islands may still hold versions of the former, and may still be the latter.
It may also have lent samples to an island, which then reads other samples than
the log says.
"""

from diloco_jax.protocol import messages as m
from diloco_jax.protocol.syncer.turn import Turn

_GAP = 1000  # Far more restarts than a lost end of a log can hold.


def incarnation(last: int, rollbacks: int) -> int:
  """Returns an incarnation for the syncer that no earlier one has had.

  Args:
    last: The largest incarnation in the event log, or 0.
    rollbacks: How often the log may have lost its end.
  """
  return max(last, rollbacks * _GAP) + 1


def rollbacks_before(incarnation: int) -> int:
  """Returns how often the log may have lost its end before this syncer."""
  return (incarnation - 1) // _GAP


def next_incarnation(turn: Turn, index: int) -> int:
  """Returns an incarnation for an island that no earlier one has had."""
  lost = rollbacks_before(turn.state.incarnation) * _GAP
  return max(turn.state.roster.incarnations.get(index, 0), lost) + 1


def is_forgotten(turn: Turn, report: m.Report) -> bool:
  """Returns whether an island's admission or one of its loans was lost."""
  state = turn.state
  # The islands of a branch's parent may report to the branch.
  is_complete = state.incarnation <= _GAP and not turn.settings.branch_point
  if is_complete or report.island < 0:
    return False
  # A log that ends before the initial parameters keeps no island.
  island = turn.islands.get(report.island)
  if island is None or report.incarnation > island.incarnation:
    return True
  account = state.ledger.accounts.get(report.island)
  is_division_lost = (
    account is not None
    and account.key not in ('', *state.ledger.divisions)
    and report.state not in (m.RESTORING, m.PREPARING)
  )
  return (
    state.recovering is None  # Until then, its anchors may be needed.
    and account is not None
    and report.incarnation == account.incarnation
    and (report.taken.number > account.offers or is_division_lost)
  )


def ask_to_rejoin(turn: Turn, peer: str, report: m.Report) -> None:
  turn.send(peer, m.Superseded(island=report.island, incarnation=m.FORGOTTEN))
