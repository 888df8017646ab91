"""An event heap, a virtual clock and named random streams."""

from collections.abc import Callable, Iterator
import contextlib
import gc
import hashlib
import heapq
import math
import random
from typing import Any

# New objects until the young are looked through, and so often until all are:
# a swarm's memory grows by a few MB.
GARBAGE_AFTER = (50_000, 3, 1)


@contextlib.contextmanager
def collecting_rarely() -> Iterator[None]:
  """Look for cyclic garbage less often: a run makes little of it.

  It keeps most of what it makes, which would be looked through in vain.
  """
  usual = gc.get_threshold()
  if usual[0]:  # else it is off
    gc.set_threshold(*GARBAGE_AFTER)
  try:
    yield
  finally:
    gc.set_threshold(*usual)


class Kernel:
  """Runs callbacks in the order of virtual time.

  Two callbacks at one time run in the order in which they were scheduled, so
  that a seed determines everything.
  """

  def __init__(self, seed: int):
    self._seed = seed
    self._heap: list[
      tuple[float, int, Callable[..., object], tuple[Any, ...]]
    ] = []
    self._count = 0
    self.now = 0.0

  def stream(self, name: str) -> random.Random:
    """A random stream of its own for each purpose.

    A new consumer does not shift the numbers that the others draw.
    """
    digest = hashlib.sha256(f'{self._seed}/{name}'.encode()).digest()
    return random.Random(int.from_bytes(digest[:8]))

  def at(
    self, time: float, callback: Callable[..., object], *args: Any
  ) -> None:
    """Schedule a callback; a time in the past means now."""
    self._count += 1
    if time < self.now:
      time = self.now
    heapq.heappush(self._heap, (time, self._count, callback, args))

  def after(
    self, delay: float, callback: Callable[..., object], *args: Any
  ) -> None:
    self.at(self.now + delay, callback, *args)

  @property
  def next_at(self) -> float:
    """The time of the next callback, or infinity."""
    return self._heap[0][0] if self._heap else math.inf

  def run(self, until: float, events_max: int = 10_000_000) -> int:
    """Run until the heap is empty or the clock reaches `until`.

    Returns:
      The number of callbacks that ran.

    Raises:
      RuntimeError: after events_max callbacks, so that no test hangs.
    """
    ran, heap = 0, self._heap
    while heap and heap[0][0] <= until:
      self.now, _, callback, args = heapq.heappop(heap)
      callback(*args)
      ran += 1
      if ran > events_max:
        raise RuntimeError(f'more than {events_max} events')
    return ran
