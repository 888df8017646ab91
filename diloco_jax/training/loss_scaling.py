"""Dynamic loss scaling, for gradients that pass through float16.

Every step searches its own scale, so there is no state to checkpoint or to send to a
peer, and no step is skipped for an overflow. The search repeats only the backward pass.
Scales are powers of two, so they add no rounding.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import jax
from jax.extend import core
import jax.numpy as jnp
import optax

from diloco_jax.pytrees import PyTree
from diloco_jax.training import precision

_FIRST = 2.0**15  # The largest power of two that a float16 loss can receive.
_FACTOR = 2.0**8
_LOWEST, _HIGHEST = 2.0**-9, 2.0**39
# A scaled gradient with a smaller norm leaves most of float16's range unused.
_NORM_MIN = 1.0
_CALLS = (
  'jit',
  'closed_call',
  'checkpoint',
  'remat2',
  'scan',
  'cond',
  'shard_map',
)
_NONLINEAR = frozenset(
  ['abs', 'clamp', 'max', 'min', 'round', 'rsqrt', 'sign', 'sqrt', 'tanh']
)

# Maps a scale to the scaled gradients.
Backward = Callable[[jax.Array], PyTree]


def _dependent(jaxpr: core.Jaxpr, inputs: Sequence[bool]) -> Iterator[str]:
  """Yields the primitives that receive a value which depends on the marked inputs."""
  marked = {id(x) for x, mark in zip(jaxpr.invars, inputs, strict=True) if mark}
  for equation in jaxpr.eqns:
    marks = [id(x) in marked for x in equation.invars]
    if any(marks):
      marked.update(map(id, equation.outvars))
      yield equation.primitive.name
      for inner in core.jaxprs_in_params(equation.params):
        if equation.primitive.name in _CALLS:
          yield from _dependent(inner, marks[len(marks) - len(inner.invars) :])


def is_needed(backward: Backward) -> bool:
  """Returns whether a backward pass computes in float16, and may be scaled.

  It may not if a custom gradient clips, normalizes or rounds what it receives.
  """
  jaxpr = jax.make_jaxpr(backward)(jnp.float32(1)).jaxpr
  return precision.has_dtype(jaxpr, jnp.float16) and _NONLINEAR.isdisjoint(
    _dependent(jaxpr, [True])
  )


class _Search(NamedTuple):
  scale: jax.Array  # That of the next pass.
  has_overflowed: jax.Array
  is_over: jax.Array
  grads: PyTree


def gradients(backward: Backward, params: PyTree) -> PyTree:
  """Returns the unscaled gradients, which are not finite if no scale helps."""

  def attempt(search: _Search) -> _Search:
    scale = search.scale
    grads = jax.tree.map(lambda x: x / scale, backward(scale))
    norm = optax.tree.norm(grads)
    overflows = ~jnp.isfinite(norm)
    falls = overflows & (scale > _LOWEST)
    is_small = norm * scale < _NORM_MIN
    rises = is_small & ~search.has_overflowed & (scale < _HIGHEST)
    return _Search(
      jnp.where(falls, scale / _FACTOR, scale * _FACTOR),
      search.has_overflowed | overflows,
      ~(falls | rises),
      grads,
    )

  no = jnp.bool_(False)
  first = _Search(jnp.float32(_FIRST), no, no, optax.tree.zeros_like(params))
  with jax.debug_nans(False), jax.debug_infs(False):
    return jax.lax.while_loop(lambda x: ~x.is_over, attempt, first).grads
