"""Error feedback neither loses nor repeats what a codec has left unsent."""

from typing import NamedTuple

import numpy as np

from diloco_jax.island.multihost.group import Host
from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.island.state import IslandState
from diloco_jax.protocol.syncer.state import SyncerState

_Key = tuple[int, m.CaptureId]  # An island and its capture.


class Contribution(NamedTuple):
  """What an island has sent and kept, and the rounding error allowed."""

  sent: Host
  residual: Host
  tolerance: Host


class Residuals:
  """Follows which contributions each version includes, as the syncer sees it."""

  def __init__(self, decay: float, *, rebases: bool):
    self._decay, self._rebases = decay, rebases
    self._included: dict[tuple[int, m.Version], tuple[_Key, ...]] = {}
    self._bases: dict[tuple[int, _Key], m.Version | None] = {}
    self._made: dict[tuple[int, _Key], Contribution] = {}
    self._reverted: set[int] = set()

  def observe(
    self, state: IslandState | SyncerState, actions: tuple[a.Action, ...]
  ) -> None:
    for action in actions:
      if isinstance(action, a.Merge) and isinstance(state, SyncerState):
        self._merge(state, action)
      elif isinstance(action, a.StepPlan) and isinstance(state, IslandState):
        if state.reverted:
          self._reverted.add(state.island)
        for p, capture in ((x.fragment, x.capture) for x in action.capture):
          self._bases[p, (state.island, capture)] = state.held[p].anchor

  def _merge(self, state: SyncerState, merge: a.Merge) -> None:
    islands = {x.island for x in merge.inputs}
    keys = tuple(
      (x.island, x.contribution.capture)
      for x in state.rounds[merge.round].members
      if x.island in islands and x.contribution is not None
    )
    p = merge.fragment
    before = self._included.get((p, merge.parent), ())
    self._included[p, merge.version] = before + keys

  def problem(
    self, fragment: int, key: _Key, steps: Host, made: Contribution
  ) -> str:
    """Checks a contribution, given the true sum of its steps; '' if it holds."""
    self._made[fragment, key] = made
    base = self._bases[fragment, key]
    assert base is not None
    merged = [
      x for x in self._included.get((fragment, base), ()) if x[0] == key[0]
    ]
    own = [x for p, x in self._made if p == fragment and x[0] == key[0]]
    # A recovered syncer's versions have a history that is not followed here.
    is_known = base.incarnation == 1
    is_exact = (
      is_known
      and self._rebases
      and key[0] not in self._reverted
      and all(x[1].incarnation == key[1].incarnation for x in merged[-1:])
    )
    for name, tolerance in made.tolerance.items():
      carried = made.sent[name] + made.residual[name] - steps[name]
      explained = (np.abs(carried) <= tolerance) & (not (is_exact and merged))
      unsent = np.ones_like(explained)
      for earlier in reversed(merged if is_known else own[:-1]):
        if (old := self._made.get((fragment, earlier))) is None:
          return ''  # The books do not know its steps.
        error = np.abs(carried - self._decay * old.residual[name])
        explained |= unsent & (error <= tolerance)
        if is_exact:
          break
        if is_known:
          unsent &= old.sent[name] == 0
      if not explained.all():
        return f'carries a residual of {name} that is lost, repeated or foreign'
    return ''
