"""Starts and ends the islands of a world as the machines of a trace come and go."""

import math

from diloco_jax.chaos import plan
from diloco_jax.chaos import trace
from diloco_jax.protocol import actions as a
from diloco_jax.protocol import settings
from diloco_jax.protocol.syncer import state as s
from diloco_jax.runtimes.virtual.engine.fault_injection import Target

_RETRY_S = 0.1


class Pool:
  """Follows `Scenario.pool`.

  Attributes:
    vacant: The island indices whose machine is gone and has no successor yet.
    ends_at: When the machine of each index goes.
  """

  def __init__(self, world: Target):
    self._world = world
    self.vacant: set[int] = set()
    self.ends_at: dict[int, float] = {}

  def schedule(self, after: float = -math.inf) -> None:
    """Schedules the changes after a time, and takes the earlier ones as made.

    Simultaneous events keep this order, so an index is freed before its reuse.
    """
    stays, kernel = self._world.scenario.pool, self._world.kernel
    for stay in sorted(stays):
      if stay.begin > after:
        kernel.at(stay.begin, self._add, stay)
      else:
        self._occupy(stay)
      if stay.end <= after:
        self.vacant.add(stay.island)
      elif stay.end < math.inf:
        kernel.at(stay.end, self._remove, stay.island)
    if stays and all(x.end < math.inf for x in stays):
      kernel.at(trace.last_change(stays), self._end_run)

  def _occupy(self, stay: trace.Stay) -> None:
    self.vacant.discard(stay.island)
    self.ends_at[stay.island] = stay.end

  def _add(self, stay: trace.Stay) -> None:
    if not self._world.finished:
      self._occupy(stay)
      self._world.launch(stay.island)

  def _remove(self, index: int) -> None:
    if not self._world.finished:
      self.vacant.add(index)
      self._world.fault(plan.CRASH_ISLAND)
      self._world.islands[index].die()
      self._world.checkpoints.pop(index, None)

  def _end_run(self) -> None:
    """Stops the syncer, unless the run ends by itself because it is complete."""
    syncer = self._world.syncer
    if syncer.state.phase == s.OPEN:
      syncer.feed(a.StopRequested(syncer.now(), settings.TRACE_ENDED))
    elif not self._world.finished:
      self._world.kernel.after(_RETRY_S, self._end_run)
