"""Keeps one corrupt batch out of the moments of an optimizer without clipping.

AdamW and Muon normalize their updates. After a huge gradient, their updates have
the usual norm, so the syncer's guard accepts them, but they follow that one
gradient for hundreds of steps. Only the island can see the cause.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from diloco_jax.pytrees import PyTree

_FACTOR = 1000.0  # A gradient is an outlier above this multiple of the largest.
_FIRST_STEPS = 8  # These only set the reference.
_GROWTH = (
  10.0  # Of the reference after an outlier, so that a lasting rise passes.
)


class History(NamedTuple):
  """The gradients since an island started. It is not checkpointed.

  Attributes:
    largest: The largest norm.
    steps: The number of gradients that were finite and not zero.
  """

  largest: jax.typing.ArrayLike = np.float32(0)
  steps: jax.typing.ArrayLike = np.int32(0)


def is_outlier(norm: jax.Array, history: History) -> jax.Array:
  """Returns whether `limited` scales a gradient with this norm down."""
  largest, steps = map(jnp.asarray, history)
  is_large = jnp.isfinite(norm) & (norm > _FACTOR * largest)
  return (steps >= _FIRST_STEPS) & is_large


def limited(
  grads: PyTree, norm: jax.Array, history: History
) -> tuple[PyTree, History]:
  """Scales an outlier down to the largest norm so far, and keeps other gradients."""
  largest, steps = map(jnp.asarray, history)
  norm = jnp.where(jnp.isfinite(norm), norm, 0.0)  # Such a step is skipped.
  is_large = is_outlier(norm, history)
  scale = jnp.where(is_large, largest / norm, 1.0)
  largest = jnp.where(is_large, _GROWTH * largest, jnp.maximum(largest, norm))
  grads = jax.tree.map(lambda x: scale * x, grads)
  return grads, History(largest, steps + (norm > 0))
