"""Finds the schedules, random keys and copies of the parameters in a loop's `extra`.

Only the state is known, not its optimizer, and NNX replaces Optax's classes by
dictionaries. The parts are therefore recognized by their field names and values.
"""

import collections
from collections.abc import Callable, Collection

import jax
import jax.numpy as jnp

from diloco_jax.algorithm import island_axis
from diloco_jax.island import inner_state
from diloco_jax.island import optimizer_state
from diloco_jax.pytrees import PyTree
from diloco_jax.storage import named

_Path = tuple[str, ...]
# The fields in which Optax keeps the parameters, each with a field beside it.
_COPIES = (
  ('z', 'weight_sum'),  # Schedule-free optimizers
  ('params0', 'grad_sum'),  # Prodigy
  ('x0', 'base_optimizer_state'),  # Mechanic
  ('init_params', 'max_dist'),  # DoG
  ('init_params', 'estim_sq_dist'),  # DoWG
  ('init_particles', 'reward'),  # COCOB
)


def _paths(tree: PyTree) -> list[_Path]:
  return [tuple(filter(None, x.split('/'))) for x in island_axis.named(tree)]


def _fields(paths: list[_Path]) -> dict[_Path, set[str]]:
  fields = collections.defaultdict(set)
  for path in paths:
    for k, name in enumerate(path):
      fields[path[:k]].add(name)
  return fields


def with_counts(
  extra: PyTree, count: Callable[[jax.Array], jax.Array]
) -> PyTree:
  """Like `optimizer_state.with_counts`, also for `nnx.state(optimizer)`."""
  paths = _paths(extra)
  leaves, structure = jax.tree.flatten(extra)
  fields = _fields(paths)
  for k, path in enumerate(paths):
    beside = fields[path[:-1]]
    is_schedule = path[-1:] == ('count',) and (
      len(beside) == 1 or 'hyperparams' in beside
    )
    accumulates = any('mini_step' in fields[path[:j]] for j in range(len(path)))
    if is_schedule and 'opt_state' in path and not accumulates:
      leaves[k] = count(leaves[k])
  return optimizer_state.with_counts(
    jax.tree.unflatten(structure, leaves), count
  )


def with_own_streams(of_peer: PyTree, own: PyTree) -> PyTree:
  """Keeps the keys of NNX's random streams, so that islands draw different numbers."""

  def is_key(node: object) -> bool:
    return type(node).__name__ == 'RngKey'

  return jax.tree.map(
    lambda x, y: y if is_key(y) else x, of_peer, own, is_leaf=is_key
  )


def with_own_moments(of_peer: PyTree, own: PyTree) -> PyTree:
  """Keeps the loop's own moments, and the counts that correct their bias."""
  leaves = named.leaves_by_name(of_peer)
  own_leaves = named.leaves_by_name(own)
  leaves |= {x: own_leaves[x] for x in inner_state.moments(leaves)}
  return jax.tree.unflatten(jax.tree.structure(of_peer), leaves.values())


@jax.jit
def _compare(copy: jax.Array, x: jax.Array) -> jax.Array:
  """Returns 0 if they differ, 1 if they are the same constant, and otherwise 2."""
  return jnp.all(copy == x.astype(copy.dtype)) * (1 + (x.min() < x.max()))


@jax.jit
def _checksum(x: jax.Array) -> jax.Array:
  return x.astype(jnp.float32).view(jnp.int32).sum()


class Copies:
  """Moves copies of the parameters along when the run changes the parameters.

  An optimizer would otherwise pull the parameters back to its copy.
  """

  def __init__(self, params: PyTree, extra: PyTree):
    own, leaves, paths = (
      jax.tree.leaves(params),
      jax.tree.leaves(extra),
      _paths(extra),
    )
    numbers, fields = (
      {x: k for k, x in enumerate(_paths(params))},
      _fields(paths),
    )
    # Each part of `extra` that is shaped like the parameters, by its path.
    parts: dict[_Path, dict[int, int]] = collections.defaultdict(dict)
    for k, path in enumerate(paths):
      j = next((j for j in range(len(path) + 1) if path[j:] in numbers), -1)
      if (
        j >= 0
        and jnp.shape(leaves[k]) == (x := own[numbers[path[j:]]]).shape
        and x.size
      ):
        parts[path[:j]][k] = numbers[path[j:]]
    self._sources: dict[int, int] = {}  # The parameter of each leaf of `extra`.
    self._unknown: set[int] = set()  # These may be fixed reference weights.
    for path, part in parts.items():
      if not any(
        path[-1:] == (x,) and y in fields[path[:-1]] for x, y in _COPIES
      ):
        pairs = [(leaves[k], own[j]) for k, j in part.items()]
        if not (
          all(_compare(*x) for x in pairs)
          and any(_compare(*x) > 1 for x in pairs)
        ):
          continue
        self._unknown |= part.keys()
      self._sources |= part
    self._before = {j: own[j] for j in self._sources.values()}
    self._checksums: dict[int, int] = {}

  def begin(self, extra: PyTree, params: PyTree, is_own: bool) -> PyTree:
    """Returns the first state. That of a peer already fits the run's parameters."""
    if not is_own:
      self._before = {}
    extra = self.moved(extra, params)
    leaves = jax.tree.leaves(extra)
    self._checksums = {
      k: int(_checksum(leaves[k])) for k in sorted(self._unknown)
    }
    return extra

  def before_merge(self, params: PyTree, numbers: Collection[int]) -> None:
    leaves = jax.tree.leaves(params) if self._sources else []
    for j in self._sources.values():
      if j in numbers and j not in self._before:
        self._before[j] = jnp.copy(leaves[j])

  def moved(self, extra: PyTree, params: PyTree) -> PyTree:
    """Adds the change since `before_merge`. Returns `extra` itself without one."""
    before, self._before = self._before, {}
    if not before or extra is None:
      return extra
    (leaves, structure), now, has_moved = (
      jax.tree.flatten(extra),
      jax.tree.leaves(params),
      False,
    )
    for k, j in self._sources.items():
      old = leaves[k]
      if j not in before or (
        k in self._checksums and self._checksums[k] == int(_checksum(old))
      ):
        continue
      self._checksums.pop(k, None)
      new = (old.astype(jnp.float32) - before[j] + now[j]).astype(old.dtype)
      leaves[k] = (
        jax.device_put(new, old.sharding)
        if getattr(old, 'committed', False)
        else new
      )
      has_moved = True
    return jax.tree.unflatten(structure, leaves) if has_moved else extra
