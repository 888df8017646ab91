"""Detects spikes in the islands' training losses while a run trains.

Each island is compared with its own recent past, because islands may have
different data. Its *level* is the median of its last few losses, so that one bad
batch is no spike. Its *reference* is the losses before those. A spike lasts while
the level of any island is far above the median of its reference. That limit is
fixed when the spike begins and survives restarts, so only a lower loss ends it.
"""

import collections
import itertools
import json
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
# A site that joins changes the others' losses, so the margin is wider for a while.
SETTLING_PERIODS = 4
_GATHERING_STEPS = 3  # The first report waits for other islands to follow.
_LASTING_STEPS = 2048  # A spike that lasts this long is reported once more.
_RISE_FACTOR = (
  100.0  # So is one that has grown by this factor since its report.
)
# After this many steps, an absent island no longer prolongs a spike.
_SILENT_STEPS_MAX = 256


class Spike(NamedTuple):
  """A spike in global steps, with the losses of the island that rose most."""

  first_step: int
  last_step: int
  islands: tuple[int, ...]
  loss: float
  usual_loss: float
  is_over: bool = False  # The loss has come down.
  is_abandoned: bool = False  # Its islands have left, or have other data now.


class _High(NamedTuple):
  """An island in a spike."""

  data: str
  usual: float
  limit: float  # It has recovered when its level is no higher.
  seen_step: int


class _Island:
  """The losses of one incarnation."""

  def __init__(self, incarnation: int) -> None:
    self.incarnation = incarnation
    self.recent: collections.deque[tuple[int, float]] = collections.deque()
    self.reference: collections.deque[float] = collections.deque(
      maxlen=REFERENCE_MAX
    )
    self.highest = 0.0
    self.level: float | None = None
    self.last_usual_step = 0

  def add(self, step: int, loss: float, is_high: bool) -> None:
    self.recent.append((step, loss))
    if len(self.recent) <= LEVEL_STEPS:
      return
    oldest_step, oldest = self.recent.popleft()
    if not is_high:
      self.highest = max(self.highest, abs(self.level or 0.0))
      self.reference.append(oldest)
      self.last_usual_step = oldest_step
    self.level = statistics.median([x for _, x in self.recent])

  def spike(self, is_settling: bool) -> tuple[float, float] | None:
    """Returns the usual loss and the limit of a spike that begins now."""
    if self.level is None or len(self.reference) < REFERENCE_MIN:
      return None
    ordered = sorted(self.reference)
    usual = ordered[len(ordered) // 2]
    margin = max(
      NOISE_FACTOR * (ordered[len(ordered) * 9 // 10] - usual),
      RISE_SHARE * abs(usual),
      (1.0 if is_settling else RANGE_SHARE) * self.highest,
      RISE_MIN,
    )
    if self.level - usual <= margin:
      return None
    limit = usual + margin / 2
    # Where single batches are about as hard, a few may come together by chance.
    hard = usual + max(margin, (self.level - usual) / 2)
    is_known = any(
      before <= limit and loss > hard
      for before, loss in itertools.pairwise(self.reference)
    )
    if is_known and any(loss <= limit for _, loss in self.recent):
      return None
    for step, loss in self.recent:
      if loss > limit:
        break
      self.last_usual_step = step
    return usual, limit


class Detector:
  """Follows all islands of a run, and reports each spike's start and end."""

  def __init__(self, period: int) -> None:
    self._period = period
    self._islands: dict[int, _Island] = {}
    # The last step with each data set, and the pause before that step.
    self._data_steps: dict[str, tuple[int, int]] = {}
    self._first_step: int | None = None
    self._settled_step = 0
    self._spike: Spike | None = None
    self._report_step: float = math.inf
    self._reported_rise = math.inf
    self._high: dict[int, _High] = {}

  def to_json(self) -> str:
    """Returns what a restarted run needs to follow a spike to its end."""
    return json.dumps([self._spike, self._high])

  def restore(self, text: str) -> None:
    """Continues from `to_json`. Raises ValueError or TypeError."""
    spike, high = json.loads(text)
    self._high = {int(k): _High(*x) for k, x in dict(high).items()}
    self._spike = spike and Spike(*spike)
    if self._spike:
      self._reported_rise = self._spike.loss - self._spike.usual_loss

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
    self._note_data(step, data)
    own = self._islands.get(island)
    if own is None or own.incarnation != incarnation:
      own = self._islands[island] = _Island(incarnation)
    high = self._high.pop(island, None)
    if high and high.data != data:
      high = None
    own.add(step, loss, high is not None)
    if high and own.level is not None and own.level <= high.limit:
      return self._due(step, has_recovered=True)
    if high:
      self._extend(island, high._replace(seen_step=step))
    elif found := own.spike(step < self._settled_step and not self._spike):
      self._extend(island, _High(data, *found, step))
    return self._due(step, has_recovered=False)

  def _note_data(self, step: int, data: str) -> None:
    """Notices a site that joins. One that idles pauses before each of its steps."""
    if self._first_step is None:
      self._first_step = step
      self._high = {
        k: x._replace(seen_step=step) for k, x in self._high.items()
      }
    last, usual_pause = self._data_steps.get(data, (self._first_step, 0))
    pause = step - last
    is_back = pause > 2 * max(self._period, usual_pause)
    if is_back and self._data_steps.keys() - {data}:
      self._settled_step = step + SETTLING_PERIODS * self._period
    self._data_steps[data] = step, max(pause, usual_pause * 3 // 4)

  def _extend(self, island: int, high: _High) -> None:
    self._high[island] = high
    own, step = self._islands[island], high.seen_step
    if own.level is None:
      return
    first = min(step, own.last_usual_step + 1)
    new = Spike(first, step, (island,), own.level, high.usual)
    old = self._spike or new
    is_news = (
      self._spike is None
      or island not in old.islands
      or new.loss - new.usual_loss > _RISE_FACTOR * self._reported_rise
      or old.last_step < old.first_step + _LASTING_STEPS <= step
    )
    if is_news:
      self._report_step = min(self._report_step, step + _GATHERING_STEPS)
    highest = max(old, new, key=lambda x: x.loss - x.usual_loss)
    self._spike = highest._replace(
      first_step=old.first_step,
      last_step=max(step, old.last_step),
      islands=tuple(sorted({*old.islands, island})),
    )

  def _due(self, step: int, *, has_recovered: bool) -> Spike | None:
    if (spike := self._spike) is None:
      return None
    self._high = {
      k: x
      for k, x in self._high.items()
      if step - x.seen_step <= self._silence_max(x)
    }
    if self._high and step < self._report_step:
      return None
    self._report_step = math.inf
    self._reported_rise = spike.loss - spike.usual_loss
    if self._high:
      return spike
    self._spike = None
    return spike._replace(is_over=has_recovered, is_abandoned=not has_recovered)

  def _silence_max(self, high: _High) -> int:
    """The global step may advance by whole periods, and a site may idle."""
    _, pause = self._data_steps.get(high.data, (0, 0))
    return max(_SILENT_STEPS_MAX, 2 * self._period, 2 * pause)
