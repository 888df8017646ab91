"""The values that a loop hands over, as every one of its processes reads them."""

from collections.abc import Collection

import jax
import jax.numpy as jnp
import numpy as np

from diloco_jax.algorithm import IslandRule
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.island.own_loop import extra_state
from diloco_jax.island.own_loop import placement
from diloco_jax.pytrees import PyTree
from diloco_jax.storage import named
from diloco_jax.training import validation


class Arguments:
  """Knows where a loop keeps its parameters, inner state and model state."""

  def __init__(
    self,
    params: PyTree,
    extra: PyTree,
    state: PyTree,
    replicated: bool | None,
    is_distributed: bool,
    fixed: Collection[str] | None = None,
    island_rule: IslandRule | None = None,
    offload: bool = True,
  ):
    self.island_rule, self.offload = island_rule, offload
    count = self._replicas = placement.replicas(params, replicated)
    common = placement.common_sharding(params, count > 0, is_distributed)
    self.params = placement.Placement(params, common, count, all_replicas=True)
    self.extra = placement.Placement(extra, common, count)
    self.copies = extra_state.Copies(params, extra, fixed)
    self.params.before_adoption = self.copies.before_merge
    self.state = state  # The newest model state.
    self._has_state = bool(jax.tree.leaves(state))

  def scalars(self, tree: PyTree) -> PyTree:
    """Averages each value that `pmap` has returned once for every device."""
    return (
      jax.tree.map(
        lambda x: (
          x.mean() if getattr(x, 'shape', ()) == (self._replicas,) else x
        ),
        tree,
      )
      if self._replicas
      else tree
    )

  def on_step(self, state: PyTree, steps: int) -> None:
    """Keeps the model state. Raises UserError if an argument does not fit."""
    if not isinstance(steps, int | np.integer) or steps < 1:
      raise UserError(
        [Problem('island.step, steps', repr(steps), 'a positive integer', '')]
      )
    if state is None and self._has_state:
      expected = 'the model state at every step, since connect was given one'
      raise UserError([Problem('island.step, state', 'nothing', expected, '')])
    self.state = state

  def model_state(self) -> PyTree:
    """Returns the model state with its statistics averaged over the replicas."""

    def merged(x: PyTree) -> PyTree:
      if not self._replicas or np.shape(x)[:1] != (self._replicas,):
        return x
      if not validation.is_float(x) or not getattr(
        x, 'is_fully_addressable', True
      ):
        return placement.first_replica(x)
      return np.asarray(x).mean(0, np.float32).astype(x.dtype)

    leaves = map(merged, named.named(self.state).values())
    return jax.tree.unflatten(jax.tree.structure(self.state), leaves)

  def first_extra(
    self,
    own: PyTree,
    of_peer: PyTree,
    step: int,
    params: PyTree = None,
    lacks_moments: bool = False,
  ) -> PyTree:
    """Returns the inner state to begin with at `step`, and with these parameters."""
    extra = own
    if of_peer is not None:
      extra = extra_state.with_own_streams(
        self.extra.from_host(of_peer, own), own
      )
      if lacks_moments:
        extra = extra_state.with_own_moments(extra, own)
    extra = self.copies.begin(
      extra, params, of_peer is None and params is not None
    )
    if not step:
      return extra
    return extra_state.with_counts(extra, lambda x: jnp.asarray(x) * 0 + step)
