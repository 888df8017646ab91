"""Gradient accumulation that gives the result of the whole batch."""

from collections.abc import Callable
import weakref

import jax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt

from diloco_jax.pytrees import PyTree
from diloco_jax.training import validation

Counts = npt.NDArray[np.float32]


def _split(batch: PyTree, parts: int) -> PyTree:
  """Part p takes rows p, p + parts, ..., so each is spread over all devices."""
  return jax.tree.map(
    lambda x: x.reshape(len(x) // parts, parts, *x.shape[1:]).swapaxes(0, 1),
    batch,
  )


class TokenCounts:
  """Counts the tokens of microbatches with the task's own code, on the host."""

  def __init__(self, task: object, parts: int):
    self._task = task
    self._parts = parts
    self._is_needed = parts > 1 and hasattr(task, 'batch_tokens')
    self._placed: dict[int, Counts] = {}  # by the identity of the first leaf

  def of(self, batch: PyTree) -> Counts:
    """Returns the tokens in each microbatch, or ones if they are all alike."""
    if not self._is_needed:
      return np.ones(self._parts, np.float32)
    known = self._placed.get(id(jax.tree.leaves(batch)[0]))
    if known is not None:
      return known
    validation.check_batch(batch, self._parts)
    split = _split(jax.device_get(batch), self._parts)
    parts = (
      jax.tree.map(lambda x, p=p: x[p], split) for p in range(self._parts)
    )
    counts = [validation.batch_tokens(self._task, part) for part in parts]
    return np.array(counts, np.float32)

  def remember(self, batch: PyTree, placed: PyTree) -> None:
    """Counts a batch now, so that its copy on the devices is never read back."""
    if self._is_needed:
      leaf = jax.tree.leaves(placed)[0]
      if id(leaf) not in self._placed:
        self._placed[id(leaf)] = self.of(batch)
        weakref.finalize(leaf, self._placed.pop, id(leaf), None)


def accumulate(
  compute: Callable[[PyTree, PyTree, jax.Array], tuple[PyTree, PyTree]],
  state: PyTree,
  batch: PyTree,
  key: jax.Array,
  counts: jax.Array,
  weigh: Callable[[PyTree, jax.Array], jax.Array] | None,
) -> tuple[PyTree, PyTree]:
  """Returns the weighted mean of `compute` over microbatches, and the state.

  A microbatch without weight affects neither, even if its loss is 0 / 0.

  Args:
    compute: Maps (state, microbatch, key) to a pytree of means and a new state.
    state: The model state, which passes through the microbatches in turn.
    batch: The whole batch.
    key: The random key of the step.
    counts: The tokens in each microbatch.
    weigh: Maps (microbatch, key) to a weight that replaces its count.
  """
  parts = len(counts)
  split = _split(batch, parts)

  def next_key(key: jax.Array, _: None) -> tuple[jax.Array, jax.Array]:
    key, drawn = jax.random.split(key)
    return key, drawn

  _, keys = jax.lax.scan(next_key, key, None, length=parts)
  if weigh is not None:
    counts = jax.lax.map(lambda x: jnp.float32(weigh(*x)), (split, keys))
  # Equal counts give weights of exactly 1.
  weights = jnp.where(counts.sum() > 0, counts * parts / counts.sum(), 1.0)

  def add(carry: PyTree, inputs: PyTree) -> tuple[PyTree, None]:
    (total, state), (part, key, weight) = carry, inputs
    means, new = compute(state, part, key)
    total = jax.tree.map(
      lambda x, y: x + jnp.where(weight > 0, weight * y, 0), total, means
    )
    state = jax.tree.map(lambda x, y: jnp.where(weight > 0, x, y), new, state)
    return (total, state), None

  first = jax.tree.map(lambda x: x[0], split)
  shapes, _ = jax.eval_shape(compute, state, first, key)
  start = (jax.tree.map(jnp.zeros_like, shapes), state)
  (total, state), _ = jax.lax.scan(add, start, (split, keys, weights))
  return jax.tree.map(lambda x: x / parts, total), state
