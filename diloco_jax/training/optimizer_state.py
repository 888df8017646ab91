"""Makes any Optax optimizer work on an island, whose parameters also change
through merges, and which may join in the middle of a run.
"""

from collections.abc import Callable, Collection
import functools
import re

import jax
import jax.numpy as jnp
import optax

from diloco_jax.algorithm import keywords
from diloco_jax.algorithm import parameter_copies
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import extensions
from diloco_jax.pytrees import PyTree

# These states hold nothing but the position of a schedule.
_SCHEDULES = (
  'ScaleByScheduleState',
  'WrappedScheduleState',
  'WeightDecaySchedule',
)
_INJECTED = ('InjectHyperparamsState', 'InjectStatefulHyperparamsState')
# These count for a schedule and for something else, so they start again.
_RESTARTING = {
  'MultiStepsState': 'optax.MultiSteps',
  'ScheduleFreeState': 'a schedule-free optimizer',
  'ProdigyState': 'Prodigy',
  'DAdaptAdamWState': 'D-Adaptation',
  'MomoState': 'MoMo',
  'MomoAdamState': 'MoMo',
}
_REFUSED = {
  'LookaheadState': 'optax.lookahead, which needs two sets of parameters; the '
  'outer optimizer does the same job',
  'ScaleByLBFGSState': 'L-BFGS, which would take each merge for a step of its own',
}


def _nodes(state: PyTree) -> list[str]:
  """Returns the class names of all nodes of a state."""
  names: list[str] = []
  jax.tree.leaves(state, is_leaf=lambda x: bool(names.append(type(x).__name__)))  # type: ignore[func-returns-value]
  return names


def relative(
  tx: optax.GradientTransformationExtraArgs,
  params: PyTree,
  fixed: Collection[int] = (),
) -> optax.GradientTransformationExtraArgs:
  """Stores each copy of the parameters in the state as its offset from them.

  Schedule-free AdamW, Prodigy, Mechanic and others keep such a copy, and would
  pull the parameters back to it after a merge. An offset moves with them. The
  leaves numbered in `fixed` are left as they are.
  """
  sources = parameter_copies.find(tx, params, fixed)
  if not sources:
    return tx

  def shifted(
    state: PyTree, by: PyTree, sign: int, like: PyTree = None
  ) -> PyTree:
    """Adds `sign * by` to the copies, in float32 or in the types of `like`."""
    leaves, structure = jax.tree.flatten(state)
    offsets, types = jax.tree.leaves(by), jax.tree.leaves(like)
    for k, source in sources.items():
      value = leaves[k] + sign * offsets[source]
      leaves[k] = value.astype(types[k].dtype) if types else value
    return jax.tree.unflatten(structure, leaves)

  def init(params: PyTree) -> PyTree:
    leaves, structure = jax.tree.flatten(tx.init(params))
    for k in sources:
      leaves[k] = jnp.zeros_like(leaves[k])
    return jax.tree.unflatten(structure, leaves)

  def update(
    grads: PyTree, state: PyTree, params: PyTree = None, **extra: PyTree
  ) -> tuple[PyTree, PyTree]:
    updates, new = tx.update(
      grads, shifted(state, params, 1, state), params, **extra
    )
    return updates, shifted(shifted(new, params, -1), updates, -1, state)

  return optax.GradientTransformationExtraArgs(init, update)


def _refusal(where: str, error: Exception, expected: str) -> UserError:
  """Describes an error of the user's optimizer."""
  if re.search(r"a subtree of type\s+<class 'flax\.nnx\.", str(error)):
    problem = Problem(
      where,
      'a mask or labels of type nnx.State',
      'a function of the parameters, or a dictionary like them',
      'pass the function that made it, such as'
      ' mask=lambda params: jax.tree.map(lambda x: x.ndim > 1, params)',
    )
    return UserError([problem])
  got = extensions.describe_error(error)
  return UserError([Problem(where, got, expected, '')])


def check(
  tx: optax.GradientTransformationExtraArgs, params: PyTree, where: str
) -> None:
  """Raises UserError if the optimizer cannot be used on an island."""
  try:
    state = jax.eval_shape(tx.init, params)
  except Exception as error:  # A user's code may raise anything.
    raise _refusal(where, error, 'an init that works') from error
  if refused := [_REFUSED[x] for x in _nodes(state) if x in _REFUSED]:
    raise UserError([Problem(where, refused[0], 'another optimizer', '')])
  try:
    jax.eval_shape(tx.update, params, state, params, **keywords.of_a_step())
  except Exception as error:
    expected = (
      'an optimizer whose update works with params, index, progress, value, island'
      ' and islands'
    )
    raise _refusal(where, error, expected) from error


@functools.lru_cache(maxsize=256)
def _cast(dtype: jnp.dtype, where: jax.sharding.Sharding) -> jax.stages.Wrapped:
  """Returns a program that all islands of a device share."""
  return jax.jit(lambda x: x.astype(dtype), out_shardings=where)


def at_step(state: PyTree, step: int, where: jax.sharding.Sharding) -> PyTree:
  """Returns a state whose Optax schedules continue at a step of the run.

  Counts that correct the bias of moments are left alone.
  """

  def count(old: jax.Array) -> jax.Array:
    new: jax.Array = _cast(old.dtype, where)(jnp.asarray(step))
    return new

  return with_counts(state, count)


def following(state: PyTree, step: jax.Array) -> PyTree:
  """Like `at_step` within a compiled step. A negative step changes nothing."""
  return with_counts(
    state, lambda old: jnp.where(step < 0, old, step).astype(old.dtype)
  )


def with_counts(
  state: PyTree, count: Callable[[jax.Array], jax.Array]
) -> PyTree:
  """Applies `count` to the position of each Optax schedule in a state."""

  def stops(node: object) -> bool:
    return type(node).__name__ in (*_SCHEDULES, *_INJECTED, 'MultiStepsState')

  def moved(node: PyTree) -> PyTree:
    kind = type(node).__name__
    if kind not in (*_SCHEDULES, *_INJECTED):
      return node  # The schedules within MultiSteps count other steps.
    inner = type(node)(*(with_counts(x, count) for x in node))
    return inner._replace(count=jax.tree.map(count, node.count))

  return jax.tree.map(moved, state, is_leaf=stops)


def restarting(state: PyTree) -> str:
  """Names a part of an optimizer whose schedule `at_step` cannot move, if any."""
  return next((_RESTARTING[x] for x in _nodes(state) if x in _RESTARTING), '')
