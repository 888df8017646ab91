"""Finds the islands that have each data set, which `samples` divides (rule 18).

A data set gets one lane for each island that starts with it. An island that
comes later takes over a free lane, or else reads ranges that the others skip.
"""

from collections.abc import Sequence
import statistics

from diloco_jax.protocol import messages as m
from diloco_jax.protocol import sample_ranges
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.turn import Turn


def is_divided(turn: Turn, index: int) -> bool:
  """Returns whether an island may be told which samples it reads."""
  ledger = turn.state.ledger
  key = ledger.accounts[index].key if index in ledger.accounts else ''
  return not key or (key in ledger.divisions and key not in turn.state.dividing)


def vacant(
  turn: Turn, ledger: sample_ranges.Ledger, joining: int = -1
) -> list[str]:
  """Returns the data sets that no island besides `joining` needs, oldest first.

  An absent island comes back to data that it has named itself. Otherwise, it
  comes back to whatever the run names by then.
  """
  needed = {
    x.key
    for k, x in ledger.accounts.items()
    if k != joining
    and x.data
    and (x.data.is_own or turn.islands[k].status not in (s.LEFT, s.LAPSED))
  }
  return [
    x for x in ledger.divisions if x in ledger.origins and x not in needed
  ]


def replaced(
  turn: Turn, ledger: sample_ranges.Ledger, joining: int = -1
) -> set[str]:
  """Returns the data sets that the run has left for others with their sources."""
  if not any(x.carried for x in ledger.origins.values()):
    return set()
  unneeded = vacant(turn, ledger, joining)
  # A site that takes up a source of the run does not replace the run's data.
  successors = {
    x.key
    for k, x in ledger.accounts.items()
    if x.data and (k == joining or not x.data.is_own)
  }
  found = set()
  carried: set[str] = set()  # By the later data sets.
  for key, origin in reversed(list(ledger.origins.items())):
    if key in unneeded and not carried.isdisjoint(origin.keys):
      found.add(key)
    if key in unneeded or key in successors:
      carried.update(x.key for x in origin.carried)
  return found


def holders(turn: Turn) -> dict[str, list[s.Island]]:
  """Returns the islands that have each data set, including absent ones."""
  found: dict[str, list[s.Island]] = {}
  for index, island in turn.islands.items():
    account = turn.state.ledger.accounts.get(index)
    if account is not None and account.key:
      found.setdefault(account.key, []).append(island)
  for key in replaced(turn, turn.state.ledger):
    found.pop(key, None)
  return found


def are_alike(turn: Turn, one: int, other: int) -> bool:
  """Returns whether two islands are known to train on the same data."""
  x = turn.state.ledger.accounts[one]
  y = turn.state.ledger.accounts[other]
  is_known = x.source == y.source != m.UNKNOWN_SOURCE
  return x.borrows and y.borrows and x.key == y.key and is_known


def usual_step_s(turn: Turn) -> float:
  """Returns the step time to assume for an island that has made no step."""
  known = [x.speed.busy_s for x in turn.islands.values() if x.speed.busy_s]
  return statistics.median(known or [1.0])


def speeds(turn: Turn, islands: Sequence[s.Island]) -> list[float]:
  """Returns the samples per second that islands read if they never idle."""
  usual_s = 0.0 if all(x.speed.busy_s for x in islands) else usual_step_s(turn)
  accounts = turn.state.ledger.accounts
  return [accounts[x.id].batch / (x.speed.busy_s or usual_s) for x in islands]
