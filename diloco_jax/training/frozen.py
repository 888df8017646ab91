"""Separates the frozen parameters of a task from those that are trained.

Both parts keep the structure of the whole tree, with None in place of the other
part's arrays, so every parameter keeps its path.
"""

from collections.abc import Iterator
import contextlib
import contextvars

import jax

from diloco_jax import algorithm
from diloco_jax.pytrees import PyTree

_has_loaded_state = contextvars.ContextVar('has_loaded_state', default=False)


@contextlib.contextmanager
def tracing(*, has_loaded_state: bool) -> Iterator[None]:
  """Tells a task's loss whether the run's model state comes from `init_from`."""
  token = _has_loaded_state.set(has_loaded_state)
  try:
    yield
  finally:
    _has_loaded_state.reset(token)


def has_loaded_state() -> bool:
  """Returns whether frozen layers have statistics that `init` has not made."""
  return _has_loaded_state.get()


def split(task: object, params: PyTree) -> tuple[PyTree, PyTree]:
  """Returns (trainable, frozen); the latter is None if nothing is frozen."""
  is_frozen = getattr(task, 'is_frozen', None)
  if not callable(is_frozen):
    return params, None
  marks = [bool(is_frozen(path)) for path in algorithm.leaf_names(params)]
  if not any(marks):
    return params, None
  leaves, structure = jax.tree.flatten(params)
  marked = list(zip(leaves, marks, strict=True))
  return (
    jax.tree.unflatten(structure, [None if m else x for x, m in marked]),
    jax.tree.unflatten(structure, [x if m else None for x, m in marked]),
  )


def join(first: PyTree, second: PyTree) -> PyTree:
  """Returns `first`, with each None replaced by the array of `second`."""
  if second is None:
    return first
  return jax.tree.map(
    lambda x, y: y if x is None else x,
    first,
    second,
    is_leaf=lambda x: x is None,
  )
