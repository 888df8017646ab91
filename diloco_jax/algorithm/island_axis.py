"""Operations on pytrees whose leading axis counts islands.

The merges here reduce over that axis, which becomes an all-reduce if it is
sharded. The syncer sums island by island instead, so that it can be replayed.
"""

from collections.abc import Callable, Iterator
import functools

import jax
import jax.numpy as jnp
from jax.typing import ArrayLike
import optax

from diloco_jax.algorithm import fragments
from diloco_jax.algorithm import isotropic
from diloco_jax.algorithm import outer
from diloco_jax.algorithm import pseudogradient
from diloco_jax.algorithm import uploads
from diloco_jax.pytrees import PyTree

Tensors = dict[str, jax.Array]
NAME = 'island'  # For the collectives of an inner optimizer.


def is_unbound(error: BaseException | None) -> bool:
  """Returns whether an error comes from a collective over the islands."""
  return isinstance(error, NameError) and f'unbound axis name: {NAME}' in str(
    error
  )


def alone(function: Callable[..., PyTree]) -> Callable[..., PyTree]:
  """Returns a function with collectives as the only island would run it."""

  def call(*args: PyTree, **kwargs: PyTree) -> PyTree:
    of_all = jax.vmap(
      lambda: function(*args, **kwargs), axis_name=NAME, axis_size=1
    )
    return jax.tree.map(lambda x: x[0], of_all())

  return call


def named(tree: PyTree) -> Tensors:
  """Returns the leaves by path, whether or not they are in Flax's variables."""
  wrappers = [jax.tree_util.GetAttrKey(x) for x in ('value', 'raw_value')]
  found: Tensors = {}
  for path, x in jax.tree.leaves_with_path(tree):
    plain = path[:-1] if path and path[-1] in wrappers else path
    name = jax.tree_util.keystr(plain, simple=True, separator='/')
    found[f'{name}#{len(found)}' if name in found else name] = x
  return found


def unnamed(tensors: Tensors, like: PyTree) -> PyTree:
  return jax.tree.unflatten(
    jax.tree.structure(like), [tensors[k] for k in named(like)]
  )


def size(params: PyTree, grads: PyTree = None, theta: PyTree = None) -> int:
  """Returns the number of islands, or raises ValueError if the axis is missing."""
  shapes = {k: jnp.shape(x) for k, x in named(params).items()}
  if not shapes:
    raise ValueError('diloco needs `params`, also in `update`')
  reference, first = next(iter(shapes.items()))
  single = {k: x.shape for k, x in named(theta).items()}
  for name, shape in shapes.items():
    if not shape or shape != (*first[:1], *single.get(name, shape[1:])):
      raise ValueError(
        f'every parameter needs a leading island axis of the same size, but {name!r}'
        f' has the shape {shape} and {reference!r} has {first}. Add it with'
        ' jax.tree.map(lambda x: jnp.stack([x] * islands), params)'
      )
  for name, x in named(grads).items():
    if x.shape != shapes.get(name):
      raise ValueError(
        f'the gradient of {name!r} has the shape {x.shape} instead of'
        f' {shapes.get(name)}. Use jax.vmap(jax.grad(loss)) to keep the island axis'
      )
  return first[0]


def vector(name: str, value: ArrayLike | None, count: int) -> jax.Array:
  """Returns an argument that has one number for each island, or else ones."""
  found = jnp.asarray([1] * count if value is None else value, jnp.float32)
  if found.shape != (count,):
    raise ValueError(
      f'`{name}` has the shape {found.shape} instead of ({count},)'
    )
  return found


def _is_narrow(x: ArrayLike) -> bool:
  dtype = jnp.result_type(x)
  return jnp.issubdtype(dtype, jnp.floating) and dtype.itemsize < 4


def widened(tree: PyTree) -> PyTree:
  """Returns float32 values that keep the rounding of a narrower type."""

  def widen(x: jax.Array) -> jax.Array:
    # An accelerator's compiler would remove a narrowing cast and its inverse.
    kept = jax.lax.optimization_barrier(x) if _is_narrow(x) else x
    return jnp.asarray(kept, jnp.float32)

  return jax.tree.map(widen, tree)


def start_warnings(params: PyTree) -> Iterator[str]:
  """Yields what would spoil training. It cannot check the values of tracers."""
  tensors = named(params)
  if narrow := [name for name, x in tensors.items() if _is_narrow(x)]:
    yield (
      f'the parameter {narrow[0]!r} is {tensors[narrow[0]].dtype}, so small inner'
      ' steps are rounded away. Keep the parameters in float32, and cast them'
      ' inside the loss'
    )
  for name, x in tensors.items():
    if isinstance(x, jax.core.Tracer):
      continue
    with jax.ensure_compile_time_eval():
      is_finite = bool(jnp.isfinite(x).all())
      is_equal = bool((x.max(0) == x.min(0)).all())
    if not is_finite:
      yield f'the parameter {name!r} is not finite, so it will become NaN'
      return
    if not is_equal:
      yield (
        f'the islands start with different values of {name!r}, and the outer'
        ' optimizer will take their distance for progress. Initialize the model'
        ' once, and stack copies of it'
      )
      return


def _along(values: jax.Array, x: jax.Array) -> jax.Array:
  """Gives one value for each island the rank of `x`, and its explicit sharding."""
  values = values.reshape(-1, *[1] * (x.ndim - 1))
  sharding = jax.typeof(x).sharding
  if sharding.mesh.explicit_axes:
    values = jax.reshard(
      values, sharding.update(spec=jax.P(*sharding.spec[:1]))
    )
  return values


def where(mask: jax.Array, tree: PyTree, other: PyTree = None) -> PyTree:
  """Keeps the islands in the mask. The rest come from `other`, or are zero."""
  other = optax.tree.zeros_like(tree) if other is None else other
  return jax.tree.map(
    lambda x, y: jnp.where(_along(mask, x), x, y), tree, other
  )


def first(tree: PyTree) -> PyTree:
  """Returns the first island's values. A sharded axis may not be indexed."""
  return jax.tree.map(lambda x: where(jnp.arange(len(x)) == 0, x).sum(0), tree)


def are_finite(tree: PyTree) -> jax.Array:
  """Returns whether the norm of each island's values is finite."""
  return jnp.isfinite(jax.vmap(optax.tree.norm)(widened(tree)))


def sources(
  layout: fragments.Partition, tensors: Tensors, fragment: int
) -> Tensors:
  """Returns the whole tensors of which a fragment has a part."""
  slices = layout.slices
  names = (
    slices[x].tensor if x in slices else x for x in layout.names[fragment]
  )
  return {name: tensors[name] for name in names}


def take(
  layout: fragments.Partition, tensors: Tensors, fragment: int
) -> Tensors:
  return jax.vmap(lambda x: layout.take(x, fragment))(tensors)


def put(
  layout: fragments.Partition, tensors: Tensors, fragment: int, values: Tensors
) -> PyTree:
  return jax.vmap(lambda x, y: layout.put(x, fragment, y))(tensors, values)


def _radial_directional(deltas: PyTree, weights: jax.Array) -> PyTree:
  """Like `radial_directional_mean`, but directions that cancel give zero."""
  norms = jax.vmap(optax.tree.norm)(deltas)
  direction = pseudogradient.stacked_sum(
    deltas, weights / jnp.where(norms > 0, norms, jnp.inf)
  )
  length = optax.tree.norm(direction)
  length = jnp.where(length > pseudogradient.DIRECTION_MIN, length, jnp.inf)
  return optax.tree.scale(jnp.sum(weights * norms) / length, direction)


def merge(
  rule: str,
  deltas: Tensors,
  weights: jax.Array,
  layout: fragments.Partition,
  masks: uploads.Masks,
) -> Tensors:
  """Combines pseudo-gradients by one of the rules of `outer.merge`."""
  weights = weights / jnp.sum(weights)
  complete = {k: x for k, x in deltas.items() if k not in masks}
  radial = {
    k: x for k, x in complete.items() if outer.is_radial(rule, layout, k)
  }
  merged: Tensors = pseudogradient.stacked_sum(
    {k: x for k, x in complete.items() if k not in radial}, weights
  )
  for name, mask in masks.items():
    is_radial = outer.is_radial(rule, layout, name)
    merged[name] = uploads.over_senders(deltas[name], weights, mask, is_radial)
  rda = functools.partial(_radial_directional, weights=weights)
  if rule == outer.ISOTROPIC:
    return {
      k: isotropic.merged(x, layout.tensors[k]) for k, x in merged.items()
    }
  if rule == outer.RDA_WHOLE and radial:
    return {**merged, **rda(radial)}
  return merged | {
    k: jax.vmap(rda, 1)(x) if k in layout.stacked else rda(x)
    for k, x in radial.items()
  }


def apply_rule(
  rule: outer.MergeFn, deltas: Tensors, weights: jax.Array, is_masked: bool
) -> PyTree:
  """Calls a user's rule, which may ignore weights, without the absent islands."""
  # `functools.wraps` copies the declaration to a rule for which it may be false.
  if getattr(rule, 'accepts_zero_weights', None) is rule:
    is_masked = False  # The deltas of absent islands are zero, and come last.
  order = jnp.argsort(weights == 0, stable=True)
  deltas, weights = jax.tree.map(
    lambda x: x[order], (deltas, weights / weights.max())
  )

  def of_first(count: int) -> PyTree:
    return rule(
      [{k: x[m] for k, x in deltas.items()} for m in range(count)],
      weights[:count],
    )

  if not is_masked:
    return of_first(len(weights))
  branches = [functools.partial(of_first, m + 1) for m in range(len(weights))]
  return jax.lax.switch(jnp.sum(weights > 0) - 1, branches)
