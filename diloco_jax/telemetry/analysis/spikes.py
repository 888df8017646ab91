"""Detects spikes in the islands' training losses while a run trains.

Each island is compared with its own recent past, because islands may have
different data. Its *level* is the median of its last few losses, so that one bad
batch is no spike. Its *reference* is the losses before those. A spike lasts while
the level of any island is far above the median of its reference.
"""

import collections
import math
import statistics
from typing import NamedTuple

LEVEL_STEPS = 5
REFERENCE_MIN = 24
REFERENCE_MAX = 64
# A spike exceeds the reference's median by all of these margins.
NOISE_FACTOR = 4.0  # Times the distance from the median to the 90th percentile.
RISE_SHARE = 0.2  # Of the median.
RANGE_SHARE = (
  0.05  # Of the highest level, so that losses near zero do not count.
)
RISE_MIN = 0.02
# A site that joins changes the others' losses, so these periods are not judged.
SETTLING_PERIODS = 4
_GATHERING_STEPS = 3  # The first report waits for other islands to follow.
_SPIKE_STEPS_MAX = 2048  # After that, the higher loss is the new reference.
_SILENT_STEPS_MAX = (
  256  # After that, an absent island no longer prolongs a spike.
)


class Spike(NamedTuple):
  """A spike in global steps, with the losses of the island that rose most."""

  first_step: int
  last_step: int
  islands: tuple[int, ...]
  loss: float
  usual_loss: float
  is_over: bool = False


class _Island:
  """The losses of one incarnation."""

  def __init__(self, incarnation: int) -> None:
    self.incarnation = incarnation
    self.recent: collections.deque[tuple[int, float]] = collections.deque()
    self.reference: collections.deque[float] = collections.deque(
      maxlen=REFERENCE_MAX
    )
    self.highest = 0.0
    self.usual = 0.0
    self.level = 0.0
    self.last_usual_step = 0
    self.high_steps = 0  # Since its spike began; 0 outside one.

  def add(self, step: int, loss: float, is_judged: bool) -> None:
    self.recent.append((step, loss))
    if len(self.recent) <= LEVEL_STEPS:
      return
    oldest_step, oldest = self.recent.popleft()
    self.level = statistics.median(x for _, x in self.recent)
    if self.high_steps > _SPIKE_STEPS_MAX:
      self.reference.clear()
    elif not self.high_steps:
      self.reference.append(oldest)
      self.last_usual_step = oldest_step
    if len(self.reference) < REFERENCE_MIN or not is_judged:
      self.high_steps = 0
    else:
      self._judge()
    if not self.high_steps:
      self.highest = max(self.highest, abs(self.level))

  def _judge(self) -> None:
    ordered = sorted(self.reference)
    self.usual = ordered[len(ordered) // 2]
    margin = max(
      NOISE_FACTOR * (ordered[len(ordered) * 9 // 10] - self.usual),
      RISE_SHARE * abs(self.usual),
      RANGE_SHARE * self.highest,
      RISE_MIN,
    )
    rise = self.level - self.usual
    if self.high_steps:
      self.high_steps = self.high_steps + 1 if rise > margin / 2 else 0
    elif rise > margin:
      self.high_steps = 1
      for step, loss in self.recent:
        if loss - self.usual > margin / 2:
          break
        self.last_usual_step = step


class Detector:
  """Follows all islands of a run, and reports each spike's start and end."""

  def __init__(self, period: int) -> None:
    self._period = period
    self._islands: dict[int, _Island] = {}
    self._data_steps: dict[str, int] = {}  # The last step with each data set.
    self._first_step: int | None = None
    self._settled_step = 0
    self._spike: Spike | None = None
    self._report_step: float = math.inf
    self._high: dict[
      int, int
    ] = {}  # The last step of each island in the spike.

  def add(
    self, island: int, incarnation: int, step: int, loss: float, data: str = ''
  ) -> Spike | None:
    """Adds one loss at a global step, and returns a spike that is to be reported.

    Args:
      island: The island's index.
      incarnation: A new one has no reference yet.
      step: The global step.
      loss: The training loss. Steps whose loss is not finite are skipped anyway.
      data: The key of the island's data set, if it is known.
    """
    if not math.isfinite(loss):
      return None
    if self._first_step is None:
      self._first_step = step
    if step - self._data_steps.get(data, self._first_step) > 2 * self._period:
      if len(self._data_steps.keys() - {data}):
        self._settled_step = step + SETTLING_PERIODS * self._period
    self._data_steps[data] = step
    own = self._islands.get(island)
    if own is None or own.incarnation != incarnation:
      own = self._islands[island] = _Island(incarnation)
    own.add(step, loss, step >= self._settled_step or self._spike is not None)
    if own.high_steps:
      self._extend(island, own, step)
    else:
      self._high.pop(island, None)
    return self._due(step)

  def _extend(self, island: int, own: _Island, step: int) -> None:
    self._high[island] = step
    first = min(step, own.last_usual_step + 1)
    new = Spike(first, step, (island,), own.level, own.usual)
    if (old := self._spike) is None:
      self._spike = new
      self._report_step = step + _GATHERING_STEPS
      return
    highest = max(old, new, key=lambda x: x.loss - x.usual_loss)
    self._spike = highest._replace(
      first_step=old.first_step,
      last_step=step,
      islands=tuple(sorted({*old.islands, island})),
    )

  def _due(self, step: int) -> Spike | None:
    if (spike := self._spike) is None:
      return None
    self._high = {
      k: x for k, x in self._high.items() if step - x <= _SILENT_STEPS_MAX
    }
    if self._high and step < self._report_step:
      return None
    self._report_step = math.inf
    if not self._high:
      self._spike = None
    return spike._replace(is_over=not self._high)
