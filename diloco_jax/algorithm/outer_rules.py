"""Outer optimizers beside plain SGD with momentum, as Optax transformations.

Each is fed the merged pseudo-gradient Δ (old minus new) of one fragment.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

# HeLoCo's constants (arXiv 2606.00271, table 3).
ALIGNED = 0.2  # cosine from which on a pseudo-gradient passes unchanged
TURN = 1.0
SHRINK = 0.5
SHRINK_MAX = 0.5
CONFIDENCE = 3.0
TINY = 1e-8


class DelayedState(NamedTuple):
  """Of `delayed_nesterov`: pushes so far, and two buffers like Θ."""

  merges: jax.Array
  total: Any  # of the pseudo-gradients since the momentum was renewed
  momentum: Any


def delayed_nesterov(
  lr: float, momentum: float, buffer: int, share: float = 0.0
) -> optax.GradientTransformation:
  """Momentum that only sees the mean of N pushes; each push counts at once.

  Every N-th push: b <- μ b + mean(Δ); Θ <- Θ - η ((1 - cN + c) μ b + Δ / N).
  Others: Θ <- Θ - η (c μ b + Δ / N). η -> lr, μ -> momentum, N -> buffer and
  c -> share, 0 to 1/N, of the momentum that others apply.

  Reference: Asynchronous Local-SGD (arXiv 2401.09135), algorithm 3.
  """

  def init(params: Any) -> DelayedState:
    # Buffers of their own: a merge donates both.
    total, buffered = (jax.tree.map(jnp.zeros_like, params) for _ in range(2))
    return DelayedState(jnp.zeros((), jnp.int32), total, buffered)

  def update(
    deltas: Any, state: DelayedState, params: Any = None
  ) -> tuple[Any, DelayedState]:
    del params
    merges = state.merges + 1
    full = merges % buffer == 0
    total = jax.tree.map(jnp.add, state.total, deltas)
    new = jax.tree.map(
      lambda b, x: jnp.where(full, momentum * b + x / buffer, b),
      state.momentum,
      total,
    )
    part = momentum * jnp.where(full, 1 - share * buffer + share, share)
    updates = jax.tree.map(
      lambda b, x: -lr * (part * b + x / buffer), new, deltas
    )
    left = jax.tree.map(lambda x: jnp.where(full, 0.0, x), total)
    return updates, DelayedState(merges, left, new)

  return optax.GradientTransformation(init, update)


class RestartState(NamedTuple):
  """Of `restarted`: merges so far, and the state of what it restarts."""

  merges: jax.Array
  inner: Any


def restarted(
  tx: optax.GradientTransformation, every: int
) -> optax.GradientTransformation:
  """An optimizer that forgets its state after every so many merges.

  Reference: Outer-Momentum Restarting (arXiv 2605.28585).
  """

  def init(params: Any) -> RestartState:
    return RestartState(jnp.zeros((), jnp.int32), tx.init(params))

  def update(
    deltas: Any, state: RestartState, params: Any = None
  ) -> tuple[Any, RestartState]:
    again = state.merges % every == 0
    fresh = tx.init(deltas)
    inner = jax.tree.map(
      lambda old, new: jnp.where(again, new, old), state.inner, fresh
    )
    updates, inner = tx.update(deltas, inner, params)
    return updates, RestartState(state.merges + 1, inner)

  return optax.GradientTransformation(init, update)


def _norm(x: jax.Array) -> jax.Array:
  return jnp.sqrt(jnp.sum(jnp.square(x)))


def aligned(delta: jax.Array, momentum: jax.Array) -> jax.Array:
  """A pseudo-gradient, turned towards the momentum where it points elsewhere.

  With c the cosine between them: unchanged for c >= 0.2, turned at equal
  length for 0 <= c < 0.2, and shortened along the momentum for c < 0.

  Reference: HeLoCo (arXiv 2606.00271), section 3.
  """
  size, length = _norm(delta), _norm(momentum)
  along = momentum / jnp.maximum(length, TINY)
  direction = delta / jnp.maximum(size, TINY)
  cosine = jnp.sum(direction * along)
  confidence = size / (size + CONFIDENCE * length + TINY)
  turn = jnp.minimum(TURN * (1 - cosine) * confidence, 1.0)
  turned = (1 - turn) * direction + turn * along
  turned = size * turned / jnp.maximum(_norm(turned), TINY)
  shrink = jnp.minimum(-SHRINK * cosine * confidence, SHRINK_MAX)
  shortened = delta - shrink * cosine * size * along
  corrected = jnp.where(cosine < 0, shortened, turned)
  known = (size > TINY) & (length > TINY) & (cosine < ALIGNED)
  return jnp.where(known, corrected, delta)


def heloco(lr: float, momentum: float) -> optax.GradientTransformation:
  """b <- μ b + (1 - μ) Δ'; Θ <- Θ - η (Δ' + μ b), Δ' = `aligned` Δ.

  η -> lr and μ -> momentum. Made for asynchronous islands of unequal speed.

  This is HeLoCo without its look-ahead, so islands start from Θ itself. The weight
  for staleness comes before the alignment, and not after it.

  Reference: HeLoCo (arXiv 2606.00271), algorithm 1.
  """

  def init(params: Any) -> Any:
    return jax.tree.map(jnp.zeros_like, params)

  def update(deltas: Any, state: Any, params: Any = None) -> tuple[Any, Any]:
    del params
    deltas = jax.tree.map(aligned, deltas, state)
    state = jax.tree.map(
      lambda b, x: momentum * b + (1 - momentum) * x, state, deltas
    )
    updates = jax.tree.map(lambda b, x: -lr * (x + momentum * b), state, deltas)
    return updates, state

  return optax.GradientTransformation(init, update)
