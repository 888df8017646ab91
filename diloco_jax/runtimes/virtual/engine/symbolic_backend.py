"""What stands for arrays where only handles matter (timing mode).

The two protocols say what a host asks of the arrays behind its machine; the
two classes answer with small tuples: a value is known by its digest.
"""

from collections.abc import Sequence
import math
from typing import Any, NamedTuple, Protocol, runtime_checkable

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol import payload_sizes
from diloco_jax.runtimes.virtual.engine.scenario import Scenario

# Θ(0) of a fragment in timing mode.
_WARM_UP_MERGES = 60  # The norms of updates stop growing after these.
_OUTLIER_FACTOR = 1e9
_JUMP_FACTOR = 1e6
_START = 'd{}'


class IslandContents(Protocol):
  """The arrays of one island process."""

  batch: int  # samples in a step

  def begin(self, start: m.Start) -> None:
    """Training begins, or goes on after a lapse."""

  def turn_to(self, samples: m.SampleRange) -> None:
    """The next steps read these."""

  def follow(self, progress: m.Progress) -> None:
    """Sets the run's progress for the next step's learning rate."""

  def is_exhausted(self) -> bool:
    """Returns whether it has read its share of batches, and there are no more."""

  def step(self, step: int) -> tuple[int, float | None]:
    """Inner step number `step`: tokens of its batch, and its loss."""

  def capture(self, fragment: int, capture: m.CaptureId) -> None: ...

  def adopt(self, fragment: int, version: m.Version | None) -> None: ...

  def delta(
    self, fragment: int, capture: m.CaptureId
  ) -> tuple[Any, bool] | None:
    """Encoded Δ and whether it is finite; None: dropped before its turn."""

  def forget(self, capture: m.CaptureId) -> None: ...

  def stage(self, action: a.Stage, value: Any) -> bool: ...

  def seeds(self) -> Sequence[Any]: ...

  def anchor(self, fragment: int) -> Any: ...

  def donation(self, without_moments: bool = False) -> tuple[str, Any]: ...

  def take_donation(self, digest: str, value: Any) -> bool: ...

  def save(self) -> Any: ...


@runtime_checkable
class Overlapping(Protocol):
  """`IslandContents` whose devices compute while simulated time passes."""

  def start_step(self) -> None:
    """Dispatches the step that the next call of `step` returns."""

  def expect_capture(self, fragment: int) -> None:
    """Dispatches a capture that the boundary after that step may order."""

  def read_loss(self, step: int) -> float | None:
    """Waits for the last call of `step`, which itself returns no loss."""

  def release(self, *, has_finished: bool) -> None:
    """Frees the devices, because the process has ended, maybe with the run."""


class Theta(NamedTuple):
  """What a merge, a start or a restart leaves of one fragment."""

  digest_f32: str
  digest: str
  value: Any  # the broadcast, for any island


class SyncerContents(Protocol):
  """The arrays of one syncer process."""

  def seed(self, values: Sequence[Any] | None) -> list[Theta]:
    """Θ(0) of every fragment; values: sent by an island."""

  def inspect(self, fragment: int, value: Any) -> tuple[str, float]: ...

  def merge(self, action: a.Merge, values: Sequence[Any]) -> Theta: ...

  def payload(self, value: Any, message: m.Broadcast) -> object:
    """Returns the smallest form of a broadcast for the message's base."""

  def take_anchor(self, action: a.TakeAnchor, value: Any) -> bool: ...

  def restore(self, orders: Sequence[a.RestoreOrder]) -> list[Theta]: ...

  def save(self) -> tuple[tuple[str, ...], Any]:
    """Digests of what is saved, and what a later process is given."""

  def export(self) -> str: ...


class TimingIsland:
  """An island of which only digests are known."""

  TOKENS = 100  # in a batch
  batch = 4

  def __init__(
    self,
    fragments: int,
    saved: list[str] | None,
    loss_slope: float | None = None,
  ):
    self._slope = loss_slope
    self._digests = list(saved) if saved else [''] * fragments
    self._staged: dict[tuple[int, m.Version], str] = {}

  def begin(self, start: m.Start) -> None:
    pass

  def turn_to(self, samples: m.SampleRange) -> None:
    pass

  def follow(self, progress: m.Progress) -> None:
    pass

  def is_exhausted(self) -> bool:
    return False

  def step(self, step: int) -> tuple[int, float | None]:
    return self.TOKENS, None if self._slope is None else math.pow(
      step, self._slope
    )

  def capture(self, fragment: int, capture: m.CaptureId) -> None:
    pass

  def adopt(self, fragment: int, version: m.Version | None) -> None:
    if version not in (None, m.NO_VERSION):
      self._digests[fragment] = self._staged.pop((fragment, version))

  def delta(
    self, fragment: int, capture: m.CaptureId
  ) -> tuple[Any, bool] | None:
    return ('delta',), True

  def forget(self, capture: m.CaptureId) -> None:
    pass

  def stage(self, action: a.Stage, value: Any) -> bool:
    held = self._digests[action.fragment] or _START.format(action.fragment)
    step = 'step', held, action.digest
    if value not in (('theta', action.digest), step):
      return False
    self._staged[action.fragment, action.version] = action.digest
    return True

  def seeds(self) -> Sequence[Any]:
    return [('theta', _START.format(p)) for p in range(len(self._digests))]

  def anchor(self, fragment: int) -> Any:
    return 'theta', self._digests[fragment]

  def donation(self, without_moments: bool = False) -> tuple[str, Any]:
    return 'inner', ('inner', 'inner')

  def take_donation(self, digest: str, value: Any) -> bool:
    return value == ('inner', digest)

  def save(self) -> Any:
    return tuple(self._digests)


class TimingSyncer:
  """A syncer of which only digests are known."""

  def __init__(self, scenario: Scenario, saved: tuple[str, ...] | None):
    fragments = scenario.settings.fragments
    self._saved = saved
    self._norm_growth = scenario.compute.norm_growth
    self._norm_jump_at = scenario.compute.norm_jump_at
    self._merges = [0] * fragments
    self._history = scenario.history
    self._earlier: dict[tuple[int, m.Version | None], str] = {}  # Digests.
    self._digests = [_START.format(p) for p in range(fragments)]
    self._aside: dict[int, str] = {}

  def _theta(self, fragment: int) -> Theta:
    digest = self._digests[fragment]
    return Theta(digest, digest, ('theta', digest))

  def _all(self) -> list[Theta]:
    return [self._theta(p) for p in range(len(self._digests))]

  def seed(self, values: Sequence[Any] | None) -> list[Theta]:
    return self._all()

  def inspect(self, fragment: int, value: Any) -> tuple[str, float]:
    norm = self._norm_growth ** min(self._merges[fragment], _WARM_UP_MERGES)
    if 0 < self._norm_jump_at <= self._merges[fragment]:
      norm *= _JUMP_FACTOR
    if value[0] == 'delta':
      return '', norm
    if value[:2] == ('spoiled', 'outlier'):
      return '', _OUTLIER_FACTOR * norm
    return (
      'nonfinite' if value[:2] == ('spoiled', 'nonfinite') else 'shape'
    ), 0.0

  def merge(self, action: a.Merge, values: Sequence[Any]) -> Theta:
    version = action.version
    before = self._digests[action.fragment]
    digest = f'd{action.fragment}-{version.incarnation}-{version.merges}'
    self._digests[action.fragment] = digest
    self._merges[action.fragment] = version.merges
    self._earlier[action.fragment, action.parent] = before
    return self._theta(action.fragment)

  def payload(self, value: tuple[str, ...], message: m.Broadcast) -> object:
    # Whoever holds an earlier version is sent what has changed, and can do
    # nothing with it if that is not so.
    count = payload_sizes.differences(
      message.base, message.version, self._history
    )
    if count is None:
      return value
    _, digest = value
    before = self._earlier[message.fragment, message.base] if count else digest
    return 'step', before, digest

  def take_anchor(self, action: a.TakeAnchor, value: Any) -> bool:
    if value != ('theta', action.digest):
      return False
    self._aside[action.fragment] = action.digest
    return True

  def restore(self, orders: Sequence[a.RestoreOrder]) -> list[Theta]:
    for order in orders:
      self._merges[order.fragment] = order.version.merges
      if order.source == a.ANCHOR:
        self._digests[order.fragment] = self._aside.pop(order.fragment)
      elif order.source == a.SNAPSHOT:
        assert self._saved is not None
        self._digests[order.fragment] = self._saved[order.fragment]
      else:
        self._digests[order.fragment] = _START.format(order.fragment)
    return self._all()

  def save(self) -> tuple[tuple[str, ...], Any]:
    return tuple(self._digests), tuple(self._digests)

  def export(self) -> str:
    return '/'.join(self._digests)
