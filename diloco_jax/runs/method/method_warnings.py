"""Warns, once each, where a run does more to the user's method than its code says."""

from collections.abc import Callable, Sequence
import functools
import math

import jax
import optax

from diloco_jax.algorithm.outer_state import CountedState
from diloco_jax.config import user_code
from diloco_jax.config.schema import RunConfig
from diloco_jax.protocol.actions import Origin
from diloco_jax.protocol.weights import token_weight
from diloco_jax.pytrees import PyTree
from diloco_jax.telemetry import logs

_PARTS = ('outer.rule', 'sync.merge', user_code.ISLAND_RULE)
_SLACK = 2  # Equal islands can exceed the expected merges by this number.


def _has_schedule(state: PyTree) -> bool:
  def is_schedule(node: object) -> bool:
    return isinstance(node, optax.ScaleByScheduleState) or bool(
      getattr(node, 'hyperparams_states', None)
    )

  return any(map(is_schedule, jax.tree.leaves(state, is_schedule)))


class MethodWarnings:
  """Observes the merges and the recovery of one syncer."""

  def __init__(
    self,
    run: RunConfig,
    total_merges: int,
    reads_progress: Callable[[], bool] = bool,
  ) -> None:
    self._reads_progress = functools.cache(reads_progress)
    self._run = run
    self._total_merges = total_merges
    # A whole method gets only the corrections that it asks for.
    self._names_parts = not run.method and bool(user_code.named(run, _PARTS))
    self._told: set[str] = set()

  def _warn(self, text: str) -> None:
    if text not in self._told:
      self._told.add(text)
      logs.tell(logs.WARNING, text)

  def on_merge(
    self,
    weights: Sequence[float],
    scale: float,
    origins: Sequence[Origin],
    state: PyTree,
  ) -> None:
    """Looks at a merge, and at the outer optimizer's state before it."""
    if self._names_parts and origins and any(weights):
      self._check_weights(weights, scale, origins)
    is_late = (
      isinstance(state, CountedState)
      and int(state.merges) >= self._total_merges + _SLACK
    )
    if is_late and _has_schedule(state) and not self._reads_progress():
      self._warn(
        f'the run has exceeded its expected total_merges={self._total_merges}, so an'
        ' outer schedule of that length has ended early; let `update` take'
        ' `progress` instead'
      )

  def _check_weights(
    self, weights: Sequence[float], scale: float, origins: Sequence[Origin]
  ) -> None:
    power = self._run.sync.staleness_power
    plain = [token_weight(x.tokens, x.steps) for x in origins]
    stale = [
      w * (1 + x.staleness) ** -power
      for w, x in zip(plain, origins, strict=True)
    ]
    if stale != plain and 'sync.staleness_power' not in self._run.given:
      self._warn(
        f"the preset's sync.staleness_power={power} shrinks stale updates in"
        ' addition to your own rule; set it to 0 to run that rule as written'
      )
    found = [scale * x / sum(weights) for x in weights]
    if not all(map(math.isclose, found, (x / sum(plain) for x in stale))):
      self._warn(
        'a correction has changed the weights or the outer step of your own rule;'
        ' set sync.guards=false to run that rule as written'
      )

  def on_lost(self, state: PyTree) -> None:
    """Is called when an outer optimizer has to start again from this state."""
    if isinstance(state, CountedState) and any(
      x.ndim for x in jax.tree.leaves(state)
    ):
      self._warn(
        "the outer optimizer's state starts again, because no checkpoint of the"
        ' syncer is recent enough; lower checkpoint.every_s, or raise'
        ' sync.limits.momentum_merges_max to accept an older state'
      )
