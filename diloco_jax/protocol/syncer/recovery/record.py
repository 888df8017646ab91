"""Reads and writes `SyncerState.recovering`, which exists only during a recovery."""

from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.turn import Turn


def get(turn: Turn) -> s.Recovering:
  state = turn.state.recovering
  assert state is not None
  return state


def put(turn: Turn, **fields: object) -> s.Recovering:
  changed = get(turn)._replace(**fields)
  turn.set(recovering=changed)
  return changed


def end(turn: Turn) -> None:
  turn.set(recovering=None)


def postpone(turn: Turn, seconds: float) -> None:
  """Moves the deadlines of a recovery, if there is one."""
  if (state := turn.state.recovering) is not None:
    fetching = {
      p: x._replace(since=x.since + seconds) for p, x in state.fetching.items()
    }
    put(turn, since=state.since + seconds, fetching=fetching)
