"""Counts the steps that are skipped, and tells bad batches from divergence."""

from collections.abc import Callable, Sequence

import jax
import jax.numpy as jnp

from diloco_jax.protocol import messages as m
from diloco_jax.protocol import shard_router
from diloco_jax.pytrees import PyTree
from diloco_jax.telemetry import logs
from diloco_jax.training import validation

# This many skipped steps in a row mean that the model has diverged. An island
# that has not yet made a good step needs fewer, so that a restart into a
# diverged model fails before it counts as a success.
CONSECUTIVE_MAX = 10
CONSECUTIVE_AT_START_MAX = 3
# After this many warnings, only every hundredth skipped step gets one.
_WARNINGS_MAX = 10
EVENT = 'skipped'  # `logs.omitting` leaves out these warnings under this name.


class DivergedError(RuntimeError):
  """The loss or the gradient is not finite on many batches in a row."""


def samples_of(
  state: shard_router.State, step: int
) -> tuple[m.SampleRange, ...]:
  """Returns the samples of the step after the last boundary, if known."""
  own = state.parts[0] if isinstance(state, shard_router.Whole) else state
  return own.account.after(step - 1).cut(step)[0]


@jax.jit
def _all_finite(x: jax.Array) -> jax.Array:
  return jnp.isfinite(x).all()


def are_finite(params: PyTree) -> bool:
  """Checks the shards of this process. It waits for the device."""
  return all(
    _all_finite(shard.data)
    for x in jax.tree.leaves(params)
    if isinstance(x, jax.Array)
    and validation.is_float(x)
    and not x.is_deleted()
    for shard in x.addressable_shards
  )


def describe(island: int, step: int, samples: Sequence[m.SampleRange]) -> str:
  """Names a step and its batch, by the lease that yields the batch again."""
  leases = ' and '.join(
    f'Lease(lane={x.lane}, lanes={x.lanes}, begin={x.begin}, end={x.end})'
    for x in samples
  )
  batch = f' (the samples of {leases})' if leases else ''
  return f'island {island}, step {step}{batch}'


class Skips:
  """The skipped steps of one incarnation of an island."""

  def __init__(self) -> None:
    self.count = 0
    self._consecutive = 0
    self._consecutive_max = CONSECUTIVE_AT_START_MAX

  def applied(self) -> None:
    """Records a step whose loss was finite."""
    self._consecutive, self._consecutive_max = 0, CONSECUTIVE_MAX

  def skipped(self, where: str, may_recover: bool = False) -> None:
    """Records and reports a skipped step, which `describe` has named.

    With `may_recover`, the step does not count as a sign of divergence.

    Raises:
      DivergedError: Too many steps in a row were skipped.
    """
    self.count += 1
    self._consecutive += not may_recover
    if self._consecutive >= self._consecutive_max:
      raise DivergedError(
        f'{where}: the loss or the gradient was not finite in'
        f' {self._consecutive} consecutive steps; the model has diverged (lower'
        ' the inner or the outer learning rate, which a method takes from'
        ' method_args), or all of these batches are corrupt'
      )
    is_due = self.count <= _WARNINGS_MAX or self.count % 100 == 0
    if is_due and not logs.is_omitted(EVENT):
      logs.tell(
        logs.WARNING,
        f'{where}: the loss or the gradient is not finite, so the update was'
        f' skipped ({self.count} so far)',
      )


class SharedSkips:
  """The skipped steps of islands that cannot be restarted one by one.

  While any of them applies its steps, the model has not diverged, and the others
  only have corrupt batches.

  Attributes:
    awaits_reset: Returns whether the syncer is going to reset an island to the
      global model. Each island gets that chance once.
  """

  def __init__(self) -> None:
    self.awaits_reset: Callable[[int], bool] = lambda island: False
    self._waited_until: dict[int, int] = {}  # The last such step, by island.
    self._islands: dict[int, Skips] = {}
    self._has_applied = False

  def applied(self) -> None:
    self._has_applied = True
    for skips in self._islands.values():
      skips.applied()

  def skipped(self, island: int, step: int, samples: m.SampleRange) -> None:
    """Reports a skipped step. Raises DivergedError if no island gets on."""
    if island not in self._islands:
      self._islands[island] = Skips()
      if self._has_applied:
        self._islands[island].applied()
    is_first_wait = self._waited_until.get(island, step - 1) == step - 1
    waits = is_first_wait and self.awaits_reset(island)
    if waits:
      self._waited_until[island] = step
    self._islands[island].skipped(describe(island, step, [samples]), waits)
