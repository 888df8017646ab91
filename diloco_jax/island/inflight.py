"""Steps that were dispatched and that the device has not finished."""

import collections
from collections.abc import Callable
import time
from typing import Any, NamedTuple

import jax

from diloco_jax.protocol.messages import SampleRange
from diloco_jax.telemetry.scalars import Scalars


class Mark(NamedTuple):
  """A dispatched step, and the scalar that tells when it is finished."""

  step: int
  tokens: int  # cumulative
  scalar: jax.Array
  is_loss: bool
  metrics: Scalars | None = None  # Passed on without being read.
  samples: tuple[SampleRange, ...] = ()  # Of its batch, if they are known.


class Unfinished:
  """Steps that were dispatched and that the device has not finished.

  Attributes:
    waited_s: for the device, since it was last set.
  """

  def __init__(
    self,
    ahead_max: int,
    step: int = 0,
    on_finished: Callable[[Mark], None] = lambda mark: None,
  ):
    """Counts from `step`; `on_finished` is called for each step, in order."""
    self._on_finished = on_finished
    self._ahead_max = ahead_max
    self._steps: collections.deque[Mark] = collections.deque()
    self.waited_s = 0.0
    self._newest: Mark | None = None  # finished, and not taken yet
    self._seen_at = time.monotonic()
    self._seen_step = step

  def add(self, mark: Mark) -> None:
    self._steps.append(mark)

  def reset_clock(self) -> None:
    """Time that was not spent on steps does not make them slow."""
    self._seen_at = time.monotonic()

  def settle(self, *, all_of_them: bool = False) -> None:
    """Wait until few enough are left, or none."""
    began = time.monotonic()
    limit = 0 if all_of_them else self._ahead_max
    while self._steps:
      scalar = self._steps[0].scalar
      if len(self._steps) <= limit and not scalar.is_ready():
        break
      scalar.block_until_ready()
      self._newest = self._steps.popleft()
      self._on_finished(self._newest)
    self.waited_s += time.monotonic() - began

  def take(self) -> Mark | None:
    """The newest finished step, where there is one since the last call."""
    newest, self._newest = self._newest, None
    return newest

  def step_time_s(self, step: int) -> float:
    """Mean time of the steps since the last call, for a newest `step`."""
    now = time.monotonic()
    steps = max(1, step - self._seen_step)
    mean = (now - self._seen_at) / steps
    self._seen_at, self._seen_step = now, step
    return mean


def first_part(params: Any) -> jax.Array:
  """What a device of this process has of the first parameter.

  Whoever asks it whether a step is finished waits for no other process.
  """
  first = jax.tree.leaves(params)[0]
  return (
    first.addressable_shards[0].data if isinstance(first, jax.Array) else first
  )


def ahead_max() -> int:
  """Steps that may be unfinished when the next one is dispatched.

  None on CPU: whoever always has a step waiting keeps XLA's threads, and other
  work of the process, an encoding for example, is never begun. And with several
  devices a process aborts inside XLA when the collectives of two steps overlap.
  Accelerators run what is enqueued in its order.
  """
  return 0 if jax.default_backend() == 'cpu' else 2
