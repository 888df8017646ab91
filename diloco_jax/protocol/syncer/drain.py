"""The final rounds, which merge the steps that islands still hold (rule 8).

In every policy, each fragment gets at most one final round, which needs no new steps.
Its members are the live islands that neither hang nor have a slow link. It waits for
all of them, until a deadline that all final rounds share. That deadline moves while
they make progress. The state is `SyncerState.drain`.

The exception is a shared budget in the policy `each`; see `Each.final_rounds`.
"""

from collections.abc import Iterable, Iterator

from diloco_jax.protocol.syncer import pacing
from diloco_jax.protocol.syncer import policies
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.policies.base import Opening
from diloco_jax.protocol.syncer.turn import Turn
from diloco_jax.protocol.syncer.unequal import speeds


def plan(turn: Turn, fragments: Iterable[int]) -> None:
  """Names the fragments whose final rounds are still to open."""
  turn.update('drain', to_drain=tuple(fragments))


def due(turn: Turn) -> Iterator[Opening]:
  """Yields the final rounds that may open now, as `Policy.due` does."""
  if not turn.state.drain.to_drain:  # The limit below looks at every island.
    return
  in_flight_max = pacing.final_rounds_max(turn)
  while turn.state.drain.to_drain and len(turn.rounds) < in_flight_max:
    busy = {x.fragment for x in turn.rounds.values()}
    waiting = turn.state.drain.to_drain
    fragment = next((p for p in waiting if p not in busy), -1)
    if fragment < 0:
      return
    plan(turn, (p for p in waiting if p != fragment))
    members = _final_members(turn)
    if not members:
      continue
    timeout_s = max(turn.limits.drain_timeout_s, pacing.timeout_s(turn))
    extend(turn, turn.now + timeout_s)
    ends_at = turn.state.drain.ends_at
    if turn.state.steps.is_shared:
      yield from policies.of(turn).final_rounds(fragment, members, ends_at)
    else:
      yield Opening(fragment, -1, members, timeout_at=ends_at)


def _final_members(turn: Turn) -> list[int]:
  """A slow link would delay the end by many periods, and bring stale steps."""
  there = [x for x in turn.live() if x.id not in turn.state.drain.unresponsive]
  hung = {x.id for x in there if speeds.may_hang(turn, x)}
  if 0 < len(hung) < len(there):
    turn.update('drain', unresponsive=turn.state.drain.unresponsive | hung)
    there = [x for x in there if x.id not in hung]
  fast = [
    x
    for x in there
    if not x.speed.limit or x.speed.lasting_limit not in s.LINKS
  ]
  return [x.id for x in fast or there]


def on_closed(turn: Turn, rnd: s.Round) -> None:
  """An island that misses a final round delays no other."""
  if rnd.drain:
    late = {x.island for x in rnd.undecided}
    turn.update('drain', unresponsive=turn.state.drain.unresponsive | late)


def forgive(turn: Turn) -> None:
  """Gives all islands another chance, if training goes on to make up lost steps."""
  if turn.state.drain.unresponsive:
    turn.update('drain', unresponsive=frozenset())


def set_deadline(turn: Turn, until: float) -> None:
  turn.update('drain', ends_at=until)


def move_deadline(turn: Turn, until: float) -> None:
  """Sets the deadline, also for the final rounds that are open."""
  set_deadline(turn, until)
  for rnd in list(turn.rounds.values()):
    if rnd.drain:
      turn.round(rnd.id, timeout_at=until)


def extend(turn: Turn, until: float) -> None:
  """Lets the final rounds wait at least until the given time."""
  if until > turn.state.drain.ends_at:
    move_deadline(turn, until)
