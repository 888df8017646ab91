"""Finds the schedules, random keys and copies of the parameters in a loop's `extra`.

Only the state is known, not its optimizer, and NNX replaces Optax's classes by
dictionaries. The parts are therefore recognized by their field names and values.
"""

import collections
from collections.abc import Callable, Collection

import jax
import jax.numpy as jnp

from diloco_jax.algorithm import island_axis
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.island import inner_state
from diloco_jax.pytrees import PyTree
from diloco_jax.storage import named
from diloco_jax.telemetry import logs
from diloco_jax.training import optimizer_state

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
# A copy that stays the same for this many steps does not follow the join.
_WATCHED_STEPS = 100
# Up to this share of the change on joining is taken for a step's own progress.
_OWN_SHARE = 0.01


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
  # An accelerator's compiler could otherwise compare without rounding.
  rounded = jax.lax.optimization_barrier(x.astype(copy.dtype))
  return jnp.all(copy == rounded) * (1 + (x.min() < x.max()))


@jax.jit
def _checksum(x: jax.Array) -> jax.Array:
  return x.astype(jnp.float32).view(jnp.int32).sum()


@jax.jit
def _dot(x: jax.Array, y: jax.Array) -> jax.Array:
  return jnp.sum(x.astype(jnp.float32) * y)


def _like(new: jax.Array, old: jax.Array) -> jax.Array:
  new = new.astype(old.dtype)
  if getattr(old, 'committed', False):
    new = jax.device_put(new, old.sharding)
  return new


def _below(paths: list[_Path], fixed: Collection[str]) -> set[int]:
  """Returns the leaves at or below these paths. Raises UserError for a wrong one."""
  found: set[int] = set()
  for name in [fixed] if isinstance(fixed, str) else fixed:
    prefix = tuple(name.split('/'))
    leaves = {k for k, x in enumerate(paths) if x[: len(prefix)] == prefix}
    if not leaves:
      known = ', '.join(sorted({'/'.join(x[:1]) for x in paths}))
      expected = f'a path in extra, which has {known or "nothing"}'
      raise UserError([Problem('connect, fixed', name, expected, '')])
    found |= leaves
  return found


class _Join:
  """The change of the parameters on joining, by their numbers."""

  def __init__(
    self, before: dict[int, jax.Array], now: list[jax.Array]
  ) -> None:
    self._shifts = {
      j: now[j].astype(jnp.float32) - x for j, x in before.items()
    }
    self._reached = {j: float(_dot(now[j], x)) for j, x in self._shifts.items()}
    self._squares = {j: float(_dot(x, x)) for j, x in self._shifts.items()}
    self.steps_left = _WATCHED_STEPS if any(self._squares.values()) else 0

  def complete(self, leaves: list[jax.Array], part: dict[int, int]) -> bool:
    """Adds the share of the change that some leaves lack; returns whether any.

    Master weights lack all of it, a copy of the new parameters lacks none, and
    an average of both, such as Lookahead's slow weights, lacks any share.
    """
    lag = sum(
      self._reached[j] - float(_dot(leaves[k], self._shifts[j]))
      for k, j in part.items()
    )
    whole = sum(self._squares[j] for j in part.values())
    if not whole or not lag > _OWN_SHARE * whole:
      return False
    share = lag / whole if lag < (1 - _OWN_SHARE) * whole else 1.0
    for k, j in part.items():
      leaves[k] = _like(leaves[k] + share * self._shifts[j], leaves[k])
    return True


class Copies:
  """Moves copies of the parameters along when the run changes the parameters.

  An optimizer would otherwise pull the parameters back to its copy. Reference
  weights look like a copy but must stay, so an unknown copy moves only once a
  step has changed it or has taken the parameters from it.
  """

  def __init__(
    self, params: PyTree, extra: PyTree, fixed: Collection[str] | None = None
  ):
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
    references = _below(paths, fixed or ())
    for k, path in enumerate(paths):
      j = next((j for j in range(len(path) + 1) if path[j:] in numbers), -1)
      if (
        j >= 0
        and k not in references
        and jnp.shape(leaves[k]) == (x := own[numbers[path[j:]]]).shape
        and x.size
      ):
        parts[path[:j]][k] = numbers[path[j:]]
    self._sources: dict[int, int] = {}  # The parameter of each leaf of `extra`.
    self._unknown: dict[str, dict[int, int]] = {}  # These may be references.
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
        if fixed is None and 'master' not in '/'.join(path):
          self._unknown['/'.join(path)] = part
      self._sources |= part
    self._before = {j: own[j] for j in self._sources.values()}
    self._checksums: dict[int, int] = {}
    self._join: _Join | None = None
    # The copies that were taken for references, and did not follow the join.
    self._left_behind: dict[str, dict[int, int]] = {}
    self._aliases: dict[
      int, int
    ] = {}  # Leaves that are the parameters themselves.

  def begin(self, extra: PyTree, params: PyTree, is_own: bool) -> PyTree:
    """Returns the first state. That of a peer already fits the run's parameters."""
    if not is_own:
      self._before = {}
    leaves = jax.tree.leaves(extra)
    unknown = {k: j for part in self._unknown.values() for k, j in part.items()}
    self._checksums = {k: int(_checksum(leaves[k])) for k in unknown}
    if self._before and unknown:
      before = {j: self._before[j] for j in unknown.values()}
      self._join = _Join(before, jax.tree.leaves(params))
    return self.moved(extra, params)

  def after_step(self, extra: PyTree, params: PyTree) -> tuple[PyTree, PyTree]:
    """Returns `extra` and the parameters, once late copies follow the join."""
    if extra is None:
      return extra, params
    leaves, structure = jax.tree.flatten(extra)
    own, own_structure = jax.tree.flatten(params)
    numbers = {id(x): j for j, x in enumerate(own)}
    self._aliases = {
      k: numbers[id(x)] for k, x in enumerate(leaves) if id(x) in numbers
    }
    join = self._join
    if join is None or not join.steps_left or not self._unknown:
      self._join = None
      return extra, params
    join.steps_left -= 1
    sources: dict[int, int] = {}
    for name in self._in_use(leaves, own, join):
      part = self._unknown.pop(name)
      if join.complete(leaves, part):
        sources |= {j: j for j in part.values()}
        logs.remark(
          'extra',
          f"{name or 'extra'} now follows the run's parameters; if it holds"
          f' reference weights, pass fixed=[{name!r}] to connect',
        )
    if not join.steps_left:
      self._left_behind = dict(self._unknown)
    if not sources:
      return extra, params
    join.complete(own, sources)
    return jax.tree.unflatten(structure, leaves), jax.tree.unflatten(
      own_structure, own
    )

  def _in_use(
    self, leaves: list[jax.Array], params: list[jax.Array], join: _Join
  ) -> list[str]:
    """Returns the unknown copies that a step has changed or gone back to."""
    changed = [
      name
      for name, part in self._unknown.items()
      if any(self._checksums.get(k) != int(_checksum(leaves[k])) for k in part)
    ]
    if changed or join.steps_left < _WATCHED_STEPS - 1:
      return changed
    # A first step with a learning rate of zero leaves master weights unchanged.
    return [
      name
      for name, part in self._unknown.items()
      if all(_compare(params[j], leaves[k]) for k, j in part.items())
    ]

  def _warn_if_left_behind(self, leaf: int) -> None:
    for name in [k for k, part in self._left_behind.items() if leaf in part]:
      del self._left_behind[name]
      logs.tell(
        logs.WARNING,
        f'{name or "extra"} first changed more than {_WATCHED_STEPS} steps after'
        " joining, so it still held your loop's initial parameters and may have"
        ' undone training; pass fixed= to connect, even if it is empty',
      )

  def refreshed(self, extra: PyTree, params: PyTree) -> PyTree:
    """Replaces the parameters within `extra`, which an adoption has donated."""
    if not self._aliases or extra is None:
      return extra
    leaves, structure = jax.tree.flatten(extra)
    now = jax.tree.leaves(params)
    for k, j in self._aliases.items():
      leaves[k] = now[j]
    return jax.tree.unflatten(structure, leaves)

  def before_merge(self, params: PyTree, numbers: Collection[int]) -> None:
    leaves = jax.tree.leaves(params) if self._sources else []
    for k, j in self._sources.items():
      if k not in self._aliases and j in numbers and j not in self._before:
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
      if (
        j not in before
        or k in self._aliases
        or (k in self._checksums and self._checksums[k] == int(_checksum(old)))
      ):
        continue
      self._checksums.pop(k, None)
      self._warn_if_left_behind(k)
      leaves[k] = _like(old.astype(jnp.float32) - before[j] + now[j], old)
      has_moved = True
    return jax.tree.unflatten(structure, leaves) if has_moved else extra
