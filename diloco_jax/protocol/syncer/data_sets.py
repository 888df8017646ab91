"""Divides each data set among the islands that have it (rule 18).

A data set gets one lane for each island that starts with it. An island that
comes later takes over a free lane, or else reads ranges that the others skip.
"""

from collections.abc import Sequence
import statistics

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import sample_ranges
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.turn import Turn


def is_divided(turn: Turn, index: int) -> bool:
  """Returns whether an island may be told which samples it reads."""
  ledger = turn.state.ledger
  key = ledger.accounts[index].key if index in ledger.accounts else ''
  return not key or (key in ledger.divisions and key not in turn.state.dividing)


def divide(turn: Turn, index: int) -> None:
  """Divides the data set of an island that is ready to start, if it is new."""
  ledger = turn.state.ledger
  data, accounts = ledger.accounts[index].data, ledger.accounts
  if data is None or data.key in ledger.divisions:
    return
  owners = []
  for k in range(turn.settings.indices):
    if k in accounts:
      if accounts[k].key == data.key and accounts[k].ranges:
        owners.append(k)
    elif k < turn.settings.islands and not data.is_own:
      owners.append(-1)  # It is late, and probably reads the run's source too.
  turn.set(
    ledger=sample_ranges.divided(ledger, owners),
    dividing=turn.state.dividing | {data.key},
  )
  fields = (('data', data.key), ('owners', tuple(owners)))
  turn.act(a.WriteTape(f'{sample_ranges.DIVIDED}:{data.key}', fields))


def holders(turn: Turn) -> dict[str, list[s.Island]]:
  """Returns the islands that have each data set, including absent ones."""
  found: dict[str, list[s.Island]] = {}
  for index, island in turn.islands.items():
    account = turn.state.ledger.accounts.get(index)
    if account is not None and account.key:
      found.setdefault(account.key, []).append(island)
  return found


def are_alike(turn: Turn, one: int, other: int) -> bool:
  """Returns whether two islands are known to train on the same data."""
  x, y = (turn.state.ledger.accounts[k] for k in (one, other))
  return x.borrows and y.borrows and x.key == y.key


def usual_step_s(turn: Turn) -> float:
  """Returns the step time to assume for an island that has made no step."""
  known = [x.busy_s for x in turn.islands.values() if x.busy_s]
  return statistics.median(known or [1.0])


def speeds(turn: Turn, islands: Sequence[s.Island]) -> list[float]:
  """Returns the samples per second that islands read if they never idle."""
  usual_s = 0.0 if all(x.busy_s for x in islands) else usual_step_s(turn)
  accounts = turn.state.ledger.accounts
  return [accounts[x.id].batch / (x.busy_s or usual_s) for x in islands]
