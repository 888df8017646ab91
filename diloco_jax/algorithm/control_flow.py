"""Adapts a function to how JAX traces it and XLA compiles it."""

from collections.abc import Callable

import jax
import jax.numpy as jnp

from diloco_jax.pytrees import PyTree


def when[T](condition: jax.Array, change: Callable[[T], T], value: T) -> T:
  """Returns `change(value)` if the condition holds, and otherwise `value`.

  XLA copies the operands of a `lax.cond`, but updates those of a loop in place.
  So this is a loop that runs at most once. Its derivative is that of `lax.cond`,
  because a loop has none in reverse mode.
  """
  traced = jax.make_jaxpr(change)(value)
  leaves, structure = jax.tree.flatten(value)

  def changed(constants: PyTree, leaves: PyTree) -> PyTree:
    return jax.core.eval_jaxpr(traced.jaxpr, constants, *leaves)

  @jax.custom_jvp
  def loop(condition: jax.Array, constants: PyTree, leaves: PyTree) -> PyTree:
    def is_due(carry: PyTree) -> PyTree:
      condition, _ = carry
      return condition

    def once(carry: PyTree) -> PyTree:
      # The barrier keeps the compiler from moving work out of the loop.
      condition, leaves = jax.lax.optimization_barrier(carry)
      return jnp.zeros_like(condition), changed(constants, leaves)

    _, result = jax.lax.while_loop(is_due, once, (condition, leaves))
    return result

  def branch(condition: jax.Array, constants: PyTree, leaves: PyTree) -> PyTree:
    return jax.lax.cond(condition, changed, lambda _, x: x, constants, leaves)

  loop.defjvp(lambda primals, tangents: jax.jvp(branch, primals, tangents))
  result: T = jax.tree.unflatten(
    structure, loop(condition, traced.consts, leaves)
  )
  return result


def select[T](condition: jax.Array, new: T, old: T) -> T:
  """Like `when` for a change that is always computed. Shared leaves are kept."""
  result: T = jax.tree.map(
    lambda x, y: y if x is y else jnp.where(condition, x, y), new, old
  )
  return result


def with_automatic_sharding[T](
  function: Callable[[PyTree], T], operand: PyTree, like: T
) -> T:
  """Calls a function as if the axes of its mesh were not explicit.

  The default meshes of `jax.make_mesh` have explicit axes, on which sorting and
  many reshapes are errors. The result is sharded as `like` is.
  """
  types = map(jax.typeof, jax.tree.leaves(like))
  meshes = (x.sharding.mesh for x in types)
  mesh = next((x for x in meshes if x.explicit_axes), None)
  if mesh is None:
    return function(operand)
  leaves, structure = jax.tree.flatten(operand)
  arrays = {k: x for k, x in enumerate(leaves) if isinstance(x, jax.Array)}

  def of_arrays(arrays: dict[int, jax.Array]) -> T:
    filled = (arrays.get(k, x) for k, x in enumerate(leaves))
    return function(jax.tree.unflatten(structure, filled))

  @jax.jit
  def automatic(arrays: dict[int, jax.Array]) -> PyTree:
    specs = jax.tree.map(lambda x: jax.typeof(x).sharding.spec, like)
    with jax.sharding.use_abstract_mesh(mesh):
      return jax.sharding.auto_axes(
        of_arrays, axes=mesh.explicit_axes, out_sharding=specs
      )(arrays)

  result: T = automatic(arrays)
  return result
