"""Weights and means of pseudo-gradients Δ = anchor - capture."""

from collections.abc import Sequence
import functools
import numbers
import operator
from typing import Any, cast

import jax
from jax import lax
import jax.numpy as jnp
from jax.typing import ArrayLike

from diloco_jax.protocol import weights as weights_lib
from diloco_jax.pytrees import PyTree

# A mean direction shorter than this is no direction: the islands cancel.
DIRECTION_MIN = 1e-6
# Below this sum of squares, the squares that f32 flushes to zero could matter.
SQUARES_MIN = 1e-20
# A norm that is smaller, or larger than the inverse, has no inverse in f32.
NORM_MIN = 1e-37


def token_weight(tokens: ArrayLike, steps: ArrayLike) -> ArrayLike:
  """Returns tokens² / steps, or 0 without steps, for numbers or traced arrays.

  Reference: Decoupled DiLoCo (arXiv 2604.21428), section 3.2.
  """
  if all(isinstance(x, numbers.Real) for x in (tokens, steps)):
    return weights_lib.token_weight(cast(int, tokens), cast(int, steps))
  squares = jnp.square(jnp.asarray(tokens, jnp.float32))
  return squares / jnp.where(jnp.greater(steps, 0), steps, jnp.inf)


def _normalized(weights: Sequence[float] | jax.Array) -> jax.Array:
  """Weights that add up to 1; all zero where they add up to nothing."""
  w = jnp.asarray(weights, jnp.float32)
  top = jnp.max(w)
  w = w / jnp.where(top > 0, top, 1.0)
  total = jnp.sum(w)
  return w / jnp.where(total > 0, total, 1.0)


def _mean(tensors: Sequence[jax.Array], w: jax.Array) -> jax.Array:
  """Σ w v, in the order given, in f32."""
  total = w[0] * tensors[0].astype(jnp.float32)
  for k, tensor in enumerate(tensors[1:], start=1):
    total = total + w[k] * tensor.astype(jnp.float32)
  return total


def _square_sum(tree: Any) -> jax.Array:
  """The sum over all tensors of a pytree."""
  squares = [
    jnp.sum(jnp.square(x.astype(jnp.float32))) for x in jax.tree.leaves(tree)
  ]
  return functools.reduce(operator.add, squares)


def _scaled_norm(tree: Any) -> jax.Array:
  """The 2-norm, scaled so that no finite tensor overflows or underflows."""
  tensors = [x.astype(jnp.float32) for x in jax.tree.leaves(tree)]
  tops = [jnp.max(jnp.abs(x), initial=0.0) for x in tensors]
  top = functools.reduce(jnp.maximum, tops)
  scale = jnp.where(top > 0, top, 1.0)
  return scale * jnp.sqrt(_square_sum([x / scale for x in tensors]))


def _norms(trees: Sequence[Any], w: jax.Array) -> jax.Array:
  """[M] 2-norms, reading each tensor once unless squares leave f32."""
  squares = jnp.stack([_square_sum(x) for x in trees])
  inside = (squares > SQUARES_MIN) & jnp.isfinite(squares)
  norms = lax.cond(
    jnp.all(inside | (w == 0)),
    lambda: jnp.sqrt(squares),
    lambda: jnp.stack([_scaled_norm(x) for x in trees]),
  )
  # Of a tensor without weight the norm may be infinite, and 0 times that is
  # no number: it must not touch the others.
  return jnp.where(w > 0, norms, 0.0)


@jax.jit
def _radial_directional(trees: Sequence[Any], w: jax.Array) -> Any:
  """Of pytrees, each with one norm and one direction."""
  norms = _norms(trees, w)
  radius = jnp.sum(w * norms)
  # φ(0) = 0: a tensor without a direction adds none. Nor does one whose
  # inverse norm f32 cannot hold.
  usable = (norms > NORM_MIN) & (norms < 1.0 / NORM_MIN)
  inverse = jnp.where(usable, 1.0 / jnp.where(usable, norms, 1.0), 0.0)
  direction = jax.tree.map(lambda *x: _mean(x, w * inverse), *trees)
  # At most 1, so the squares do not overflow; where they underflow it is
  # shorter than DIRECTION_MIN.
  length = jnp.sqrt(_square_sum(direction))
  long = length > DIRECTION_MIN
  factor = radius / jnp.where(long, length, 1.0)
  good = long & jnp.isfinite(factor)
  # A loop of at most one turn rather than a condition: a condition copies the
  # direction, a loop leaves it where it is. The mean is only computed where
  # it is needed, since it reads every contribution again.
  _, merged = lax.while_loop(
    lambda carry: ~carry[0],
    lambda carry: (
      jnp.ones_like(carry[0]),
      jax.tree.map(lambda *x: _mean(x, w), *trees),
    ),
    (good, direction),
  )
  return jax.tree.map(lambda x: x * jnp.where(good, factor, 1.0), merged)


def weighted_mean(
  deltas: Sequence[Any], weights: Sequence[float] | jax.Array
) -> Any:
  """Returns the weighted mean of pytrees in float32, or zeros without weight.

  The sum follows the given order, so pass the islands by index to get
  reproducible results.

  Reference: Decoupled DiLoCo (arXiv 2604.21428), section 3.2.

  Example:
    >>> deltas = [jnp.array([1.0, 0.0]), jnp.array([0.0, 1.0])]
    >>> print(algorithm.weighted_mean(deltas, jnp.array([3.0, 1.0])))
    [0.75 0.25]
  """
  w = _normalized(weights)
  return jax.tree.map(lambda *x: _mean(x, w), *deltas)


def stacked_sum(stacks: PyTree, factors: jax.Array) -> PyTree:
  """Returns the sum over the leading axis, with a factor for each row."""
  # A product and a sum can take quadratic time on a CPU.
  return jax.tree.map(
    lambda x: jnp.tensordot(factors, x, 1, precision='highest'), stacks
  )


def radial_sums(stacks: PyTree, shares: jax.Array) -> tuple[PyTree, jax.Array]:
  """Returns the weighted sums of the directions and of the norms of a stack's rows.

  Unlike `radial_directional_mean`, its program does not grow with the number of
  rows, and the sums of several stacks can be added.
  """
  norms = jnp.where(shares > 0, jax.vmap(_scaled_norm)(stacks), 0.0)
  usable = (norms > NORM_MIN) & (norms < 1.0 / NORM_MIN)
  direction = stacked_sum(stacks, shares / jnp.where(usable, norms, jnp.inf))
  return direction, jnp.sum(shares * norms)


def from_radial_sums(
  direction: PyTree, radius: jax.Array, mean: PyTree
) -> PyTree:
  """Returns the RDA, given `radial_sums` and the mean for shares that add up to 1."""
  length = jnp.sqrt(_square_sum(direction))
  factor = radius / jnp.maximum(length, DIRECTION_MIN)
  is_good = (length > DIRECTION_MIN) & jnp.isfinite(factor)
  return jax.tree.map(
    lambda x, y: jnp.where(is_good, factor * x, y), direction, mean
  )


def radial_directional_mean(
  deltas: Sequence[Any], weights: Sequence[float], *, whole: bool = False
) -> Any:
  """Returns the mean direction of pytrees, scaled to their mean norm (RDA).

  With `φ(x) = x / |x|` and `φ(0) = 0`, the result is::

    Δ = (Σ w_m |Δ_m| / Σ w_m) φ(Σ w_m φ(Δ_m) / Σ w_m)

  This keeps the norm of M orthogonal pseudo-gradients, which the plain mean
  divides by sqrt(M). If the directions cancel or leave the range of float32,
  the result is the weighted mean. It is zero if all weights are 0.

  Args:
    deltas: The pytrees Δ_m, in the order of their islands.
    weights: [M] weights w_m.
    whole: Whether to take the norm of the whole pytree instead of each tensor.

  Returns:
    A pytree of float32 arrays.

  Reference: Decoupled DiLoCo (arXiv 2604.21428), section 3.2.

  Example:
    >>> deltas = [jnp.array([1.0, 0.0]), jnp.array([0.0, 1.0])]
    >>> print(algorithm.radial_directional_mean(deltas, jnp.ones(2)))
    [0.707... 0.707...]
  """
  w = _normalized(weights)
  if len(deltas) == 1:  # that contribution, to the last bit
    return jax.tree.map(lambda x: _mean((x,), w), *deltas)
  if whole:
    return _radial_directional(deltas, w)
  return jax.tree.map(lambda *x: _radial_directional(x, w), *deltas)
