"""What a new world needs to continue a run, as after a restart of every machine."""

from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from diloco_jax.protocol.syncer.tape_reader import Memory
from diloco_jax.runtimes.virtual.engine.disk import Snapshot
from diloco_jax.runtimes.virtual.engine.island_host import Saved
from diloco_jax.telemetry.jsonl import Row


class Moment(NamedTuple):
  """The state of a world apart from its machines, in values that JSON can hold.

  Attributes:
    now: The simulated time. Every change of the pool and every fault up to it has
      happened.
    lives: The number of island processes so far.
    running: The islands that have a process.
    returns: For each island that is down and will return, its index, the time, and
      whether it reads its checkpoint.
    away: The islands that a fault keeps away.
    delivered: The traffic so far, as in `Network.delivered`.
  """

  now: float
  lives: int
  running: tuple[int, ...]
  returns: tuple[tuple[int, float, bool], ...]
  away: tuple[int, ...]
  delivered: Mapping[str, float]


class Restart(NamedTuple):
  """A saved moment with the machines' states.

  Attributes:
    moment: The world.
    snapshot: The syncer's arrays, with the newest version of every fragment.
    checkpoints: The state of each running island at that moment, and the last
      checkpoint of each other one. The world empties it.
    memory: What the syncer's log adds up to.
    lines: Yields that log, which only a later crash of the syncer needs.
  """

  moment: Moment
  snapshot: Snapshot
  checkpoints: dict[int, Saved]
  memory: Memory
  lines: Callable[[], Iterable[Row]]
