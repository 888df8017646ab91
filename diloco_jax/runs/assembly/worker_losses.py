"""Applies each worker's own loss to its rows of a joined batch, and averages."""

from collections.abc import Sequence
import contextlib
import itertools

import jax
import jax.numpy as jnp
import numpy as np

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import extensions
from diloco_jax.pytrees import PyTree
from diloco_jax.tasks.base import Task
from diloco_jax.training import validation


def _tokens(task: Task, parts: PyTree, keys: jax.Array) -> jax.Array:
  """Returns the tokens of each worker, whose batches are stacked in `parts`."""
  weigh = getattr(task, 'microbatch_weight', None)
  count = getattr(task, 'batch_tokens', validation.rows)

  def traced(part: PyTree, key: jax.Array) -> jax.Array:
    return jnp.asarray(weigh(part, key) if weigh else count(part), jnp.float32)

  def on_host(parts: PyTree) -> np.ndarray:
    leaves, structure = jax.tree.flatten(jax.device_get(parts))
    each = (jax.tree.unflatten(structure, x) for x in zip(*leaves, strict=True))
    return np.array([count(x) for x in each], np.float32)

  try:
    return jax.vmap(traced)(parts, keys)
  except Exception:  # `batch_tokens` may need concrete values.
    shape = jax.ShapeDtypeStruct(keys.shape, jnp.float32)
    found: jax.Array = jax.pure_callback(
      on_host, shape, parts, vmap_method='sequential'
    )
    return found


def _of_group(
  task: Task, params: PyTree, state: PyTree, parts: PyTree, keys: jax.Array
) -> PyTree:
  """Returns the tokens and the results of workers with one task and batch size."""
  tokens = _tokens(task, parts, keys)
  # The loss of mere padding is 0 / 0, and its NaN must not reach the gradient.
  # A gather of all rows would make each device compute every worker's loss.
  parts = jax.tree.map(
    lambda x: jnp.where(
      jnp.expand_dims(tokens > 0, range(1, x.ndim)),
      x,
      x[jnp.argmax(tokens)][None],
    ),
    parts,
  )
  params = jax.tree.map(
    lambda x: jnp.where(tokens.any(), x, jax.lax.stop_gradient(x)), params
  )

  def one(own: tuple[PyTree, jax.Array]) -> PyTree:
    loss, new, metrics = validation.checked_loss(
      task.loss(params, state, *own, True), state
    )
    metrics = {k: jnp.asarray(x, jnp.float32) for k, x in metrics.items()}
    return loss.astype(jnp.float32), new, metrics

  # Some callbacks refuse `vmap`, and so does cuDNN's attention with a mask.
  with contextlib.suppress(NotImplementedError, TypeError, ValueError):
    return tokens, jax.vmap(one)((parts, keys))
  try:
    return tokens, jax.lax.map(one, (parts, keys))
  except ValueError as error:
    if not getattr(task, 'places_itself', False):
      raise
    got = extensions.describe_error(error)
    expected = "a loss that can place one worker's rows on the whole mesh"
    fix = 'set joins_batches = True if its rows are independent'
    raise UserError([Problem('task.loss', got, expected, fix)]) from error


def _mean(weights: jax.Array, x: jax.Array) -> jax.Array:
  weights = jnp.expand_dims(weights, range(1, x.ndim))
  return jnp.where(weights > 0, weights * x, 0).sum(0).astype(x.dtype)


def _mean_state(weights: jax.Array, x: jax.Array) -> jax.Array:
  """Counters and keys are one worker's, and equal values stay exact."""
  one = x[jnp.argmax(weights)]
  if not validation.is_float(x):
    return one
  return jnp.where((x == one[None]).all(0), one, _mean(weights, x))


def mean_loss(
  workers: Sequence[tuple[Task, tuple[int, ...]]],
  params: PyTree,
  state: PyTree,
  batch: PyTree,
  key: jax.Array,
) -> tuple[jax.Array, tuple[PyTree, dict[str, jax.Array]]]:
  """Returns the training loss, state and metrics, as means by tokens.

  Args:
    workers: The task of each worker, and the length of each array in its batches.
    params: The parameters.
    state: The model state, from which every worker starts.
    batch: The concatenated batches, or the same fraction of each.
    key: The random key of the step.
  """
  leaves, structure = jax.tree.flatten(batch)
  lengths = np.array([x for _, x in workers])
  lengths = lengths * [len(x) for x in leaves] // lengths.sum(0)
  begins = np.cumsum([0 * lengths[0], *lengths], 0)
  keys = jax.random.split(key, len(workers))
  results = []
  first = 0
  for _, group in itertools.groupby(workers, lambda x: (id(x[0]), x[1])):
    end = first + len(list(group))
    stacked = [
      x[begins[first, k] : begins[end, k]].reshape(
        end - first, lengths[first, k], *x.shape[1:]
      )
      for k, x in enumerate(leaves)
    ]
    parts = jax.tree.unflatten(structure, stacked)
    task = workers[first][0]
    results.append(_of_group(task, params, state, parts, keys[first:end]))
    first = end
  tokens, (losses, states, metrics) = jax.tree.map(
    lambda *x: jnp.concatenate(x), *results
  )
  tokens = jnp.where(tokens.any(), tokens, 1.0)
  weights = tokens / tokens.sum()
  state = jax.tree.map(lambda x: _mean_state(weights, x), states)
  metrics = {name: _mean(weights, x) for name, x in metrics.items()}
  return _mean(weights, losses), (state, metrics)
