"""Measures whether the rows of a batch refer to each other by their position.

Shuffling independent rows changes the gradient no more than another random key does.
Shuffling pairs of rows, or the nodes of a graph, changes it entirely.
"""

from collections.abc import Callable
import contextlib
import math

import jax
import jax.numpy as jnp
import numpy as np
import optax

from diloco_jax.host import xla
from diloco_jax.pytrees import PyTree
from diloco_jax.training import sharding
from diloco_jax.training.placed_model import PlacedModel

_OTHER_KEYS = 3
_NOISE_FACTOR = 2.0  # Relative to the largest effect of another key.
_ROUNDING = 0.05  # Relative to the gradient's norm. It allows for bfloat16.


def _shuffled(x: jax.Array, shuffles: jax.Array) -> jax.Array:
  """Arrays of the same length get the same order."""
  order = np.random.default_rng(0).permutation(len(x))
  return x[jnp.where(shuffles, order, np.arange(len(x)))]


def _gradient(
  model: PlacedModel, accumulate: int, train: bool
) -> Callable[..., PyTree]:
  """Returns a function for a gradient, its norm and its distance from another."""

  def gradient(
    start: tuple[PyTree, PyTree, PyTree],
    batch: PyTree,
    seed: jax.Array,
    shuffles: jax.Array,
    other: PyTree,
  ) -> PyTree:
    params, state, frozen = start
    # Only the first microbatch is used, because a whole batch may not fit.
    rows = jax.tree.map(lambda x: _shuffled(x[::accumulate], shuffles), batch)
    rows = jax.lax.with_sharding_constraint(rows, model.batch_sharding)

    def loss(params: PyTree) -> PyTree:
      whole = model.whole(params, frozen)
      return model.task_loss(whole, state, rows, jax.random.key(seed), train)[0]

    found = jax.grad(loss)(params)
    distance = optax.tree.norm(optax.tree.sub(found, other))
    return found, optax.tree.norm(found), distance

  return gradient


def _changes(
  model: PlacedModel,
  start: tuple[PyTree, PyTree, PyTree],
  batch: PyTree,
  accumulate: int,
  train: bool,
) -> tuple[float, float, float]:
  """Returns the effects of shuffling and of other keys, and the rounding error."""
  shardings = model.param_shardings, model.replicated, model.replicated
  traced = jax.jit(
    _gradient(model, accumulate, train),
    out_shardings=shardings,
    compiler_options=xla.step_options(model.mesh),
  ).trace(start, batch, np.int32(0), np.False_, start[0])
  if traced.jaxpr.effects:
    raise ValueError('the loss has side effects')
  compiled = traced.lower().compile()
  first, norm, _ = compiled(start, batch, np.int32(0), np.False_, start[0])
  if not math.isfinite(norm):
    raise ValueError('the first gradient is not finite')

  def change(seed: int, shuffles: bool) -> float:
    _, _, found = compiled(
      start, batch, np.int32(seed), np.bool_(shuffles), first
    )
    return float(found)

  noise = max(change(1 + k, False) for k in range(_OTHER_KEYS))
  return change(0, True), _NOISE_FACTOR * noise, _ROUNDING * float(norm)


def matters(model: PlacedModel, batch: PyTree, accumulate: int) -> bool:
  """Returns whether shuffling changes the gradient far more than another key does.

  All processes of the mesh must call it, and they get the same result.

  Args:
    model: The model, which is measured at its initial parameters.
    batch: A training batch.
    accumulate: The number of microbatches in it.

  Raises:
    Exception: The loss cannot be measured.
  """
  start = *model.init(random=True), model.frozen
  placed = sharding.place_batch(batch, model.batch_sharding)
  change, noise, rounding = _changes(model, start, placed, accumulate, True)
  if rounding < noise and change <= noise + rounding:  # Dropout may hide it.
    with contextlib.suppress(Exception):  # Evaluation may need other fields.
      change, noise, rounding = _changes(
        model, start, placed, accumulate, False
      )
  return not change <= noise + rounding  # Mixed-up rows may also give NaN.
