"""Maps a gradient or an inner optimizer over the islands of a program."""

from collections.abc import Callable

import jax
from jax.extend import core
from jax.sharding import AbstractMesh
from jax.sharding import Mesh

from diloco_jax.pytrees import PyTree
from diloco_jax.training.sharding import ISLAND


def _has_branch(jaxpr: core.Jaxpr) -> bool:
  return any(
    x.primitive.name == 'cond'
    or any(map(_has_branch, core.jaxprs_in_params(x.params)))
    for x in jaxpr.eqns
  )


def stacked(
  mesh: Mesh | AbstractMesh, function: Callable[..., PyTree], *arguments: PyTree
) -> PyTree:
  """Applies a function to all islands at once, if `jax.vmap` can map it."""
  try:
    return jax.vmap(function, spmd_axis_name=ISLAND)(*arguments)
  except TypeError:  # JAX cannot map cuDNN's attention over a mask.
    if mesh.shape[ISLAND] > 1:
      raise
  return taking_turns(mesh, function, *arguments)


def taking_turns(
  mesh: Mesh | AbstractMesh, function: Callable[..., PyTree], *arguments: PyTree
) -> PyTree:
  """Like `stacked`, with the temporary memory of one island on each device."""
  ways = mesh.shape[ISLAND]
  if ways == 1:
    return jax.lax.map(lambda x: function(*x), arguments)
  turns = jax.tree.map(
    lambda x: x.reshape(ways, len(x) // ways, *x.shape[1:]).swapaxes(0, 1),
    arguments,
  )
  mapped = jax.vmap(function, spmd_axis_name=ISLAND)
  found = jax.lax.map(lambda x: mapped(*x), turns)
  return jax.tree.map(
    lambda x: x.swapaxes(0, 1).reshape(ways * len(x), *x.shape[2:]), found
  )


def over_islands(
  mesh: Mesh | AbstractMesh,
  function: Callable[..., PyTree],
  axis_name: str = '',
) -> Callable[..., PyTree]:
  """Like `jax.vmap`, but each island runs only its own side of a `lax.cond`.

  `jax.vmap` would compute both sides, such as SOAP's decomposition in every step.
  So the islands that share devices take turns if the function has a branch. That
  is impossible if it has collectives over `axis_name`.
  """
  if axis_name:
    return jax.vmap(function, axis_name=axis_name, spmd_axis_name=ISLAND)

  @jax.jit
  def of_one(arguments: PyTree) -> PyTree:
    positional, named = arguments
    return function(*positional, **named)

  def in_turn(arguments: PyTree) -> PyTree:
    return jax.lax.map(of_one, arguments)

  def mapped(*positional: PyTree, **named: PyTree) -> PyTree:
    arguments = positional, named
    single = jax.tree.map(
      lambda x: jax.ShapeDtypeStruct(x.shape[1:], x.dtype), arguments
    )
    if not _has_branch(of_one.trace(single).jaxpr.jaxpr):
      return jax.vmap(of_one, spmd_axis_name=ISLAND)(arguments)
    if mesh.shape[ISLAND] == 1:
      return in_turn(arguments)
    # A callback to the host needs a mesh without automatic axes.
    manual = {k for k, size in mesh.shape.items() if k == ISLAND or size == 1}
    return jax.shard_map(
      in_turn,
      mesh=mesh,
      in_specs=jax.P(ISLAND),
      out_specs=jax.P(ISLAND),
      axis_names=manual,
      check_vma=False,
    )(arguments)

  return mapped
