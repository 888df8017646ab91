"""Finds the copies of the parameters in an optimizer's state.

Schedule-free AdamW, Prodigy and others keep such a copy, which a merge does not
reach. Leaves are numbered in the order of `jax.tree.leaves`.
"""

from collections.abc import Callable, Collection, Mapping, Sequence

import jax
from jax.extend import core
import optax

from diloco_jax.algorithm import island_axis
from diloco_jax.pytrees import PyTree

_COPYING = ('copy', 'copy_p', 'convert_element_type')
# These set their step size by how far their own steps have gone.
_DISTANCES = ('ProdigyState', 'DoGState', 'DoWGState', 'COCOBState')


def _common(*sources: int | None) -> int | None:
  return sources[0] if len(set(sources)) == 1 else None


def _sources(
  jaxpr: core.Jaxpr, inputs: Sequence[int | None]
) -> list[int | None]:
  """Returns for each output the input of which it is a plain copy, if any."""
  known: dict[core.Var, int | None] = dict(
    zip(jaxpr.invars, inputs, strict=True)
  )

  def source(x: object) -> int | None:
    return known.get(x) if isinstance(x, core.Var) else None

  for equation in jaxpr.eqns:
    given = [source(x) for x in equation.invars]
    if equation.primitive.name in _COPYING:
      known[equation.outvars[0]] = given[0]
    elif equation.primitive.name in ('jit', 'pjit'):
      inner = equation.params['jaxpr']
      found = _sources(getattr(inner, 'jaxpr', inner), given)
      known |= zip(equation.outvars, found, strict=True)
    elif equation.primitive.name == 'select_n':
      known[equation.outvars[0]] = _common(*given[1:])
    elif equation.primitive.name == 'cond':
      each = [
        _sources(getattr(x, 'jaxpr', x), given[1:])
        for x in equation.params['branches']
      ]
      known |= zip(equation.outvars, map(_common, *each), strict=True)
  return [source(x) for x in jaxpr.outvars]


def _copies(function: Callable[..., PyTree], *args: PyTree) -> list[int | None]:
  try:
    traced = jax.make_jaxpr(function)(*args).jaxpr
  except NameError:  # It may have collectives over the islands.
    traced = jax.make_jaxpr(function, axis_env=[(island_axis.NAME, 2)])(
      *args
    ).jaxpr
  return _sources(traced, range(len(traced.invars)))


def references(
  tx: optax.GradientTransformationExtraArgs,
  params: PyTree,
  extra: Mapping[str, PyTree],
) -> dict[int, int]:
  """Maps each leaf of the state that stays the initial parameter to that one."""
  state = jax.eval_shape(tx.init, params)

  def update(state: PyTree, params: PyTree) -> PyTree:
    return tx.update(params, state, params, **extra)[1]

  def measures_distance(node: object) -> bool:
    return type(node).__name__ in _DISTANCES

  is_exempt = [
    measures_distance(node)
    for node in jax.tree.leaves(state, is_leaf=measures_distance)
    for _ in jax.tree.leaves(node)
  ]
  after = _copies(update, state, params)
  return {
    k: source
    for k, source in enumerate(_copies(tx.init, params))
    if source is not None and after[k : k + 1] == [k] and not is_exempt[k]
  }


def find(
  tx: optax.GradientTransformation, params: PyTree, fixed: Collection[int] = ()
) -> dict[int, int]:
  """Maps each leaf that starts as a parameter to that one, except for `fixed`."""
  return {
    k: source
    for k, source in enumerate(_copies(tx.init, params))
    if source is not None and k not in fixed
  }


def moved(state: PyTree, copies: Mapping[int, int], change: PyTree) -> PyTree:
  """Adds a change of the parameters to their copies."""
  leaves, structure = jax.tree.flatten(state)
  changes = jax.tree.leaves(change)
  for k, source in copies.items():
    leaves[k] = (leaves[k] + changes[source]).astype(leaves[k].dtype)
  return jax.tree.unflatten(structure, leaves)


def followed(
  state: PyTree, copies: Mapping[int, int], before: PyTree, after: PyTree
) -> PyTree:
  """Like `moved`, but leaves the copies of unchanged parameters untouched."""
  pairs = zip(jax.tree.leaves(before), jax.tree.leaves(after), strict=True)
  changed = {k for k, (x, y) in enumerate(pairs) if x is not y}
  copies = {k: source for k, source in copies.items() if source in changed}
  return (
    moved(state, copies, optax.tree.sub(after, before)) if copies else state
  )
