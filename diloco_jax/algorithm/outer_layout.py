"""Moves the outer optimizer's state from one set of fragments to another.

The state of fragment p has names of the form `p/LEAF`. A leaf that ends with the
name of one of the fragment's tensors and has its shape follows that tensor. Any
other leaf, such as a count, must be the same kind of value in every fragment.
"""

from collections.abc import Mapping

import jax
import numpy as np

from diloco_jax.algorithm.fragments import Partition


def _split(
  key: str, shape: tuple[int, ...], partition: Partition
) -> tuple[str, str]:
  """Returns the leaf without its tensor's name, and that name or ''."""
  fragment, _, leaf = key.partition('/')
  names = (
    x
    for x in partition.names[int(fragment)]
    if f'/{leaf}'.endswith(f'/{x}') and partition.shapes[x] == shape
  )
  name = max(names, key=len, default='')
  return leaf.removesuffix(name), name


def moved(
  state: Mapping[str, np.ndarray],
  old: Partition,
  new: Partition,
  like: Mapping[str, jax.ShapeDtypeStruct],
) -> dict[str, np.ndarray] | None:
  """Returns `state` with the names and dtypes of `like`, or None if it cannot fit.

  Args:
    state: The state of all fragments of `old`.
    old: The partition that it belongs to.
    new: The partition that `like` belongs to.
    like: The state that the new optimizer has for all fragments of `new`.
  """
  values = dict(state)
  if old.names != new.names:
    groups: dict[str, dict[str, np.ndarray]] = {}
    for key, x in state.items():
      kind, name = _split(key, x.shape, old)
      groups.setdefault(kind, {}).setdefault(name, x)
    whole = {kind: old.join([x]) for kind, x in groups.items()}
    values = {}
    for key, spec in like.items():
      kind, name = _split(key, spec.shape, new)
      part = new.slices.get(name)
      found = whole.get(kind, {}).get(part.tensor if part else name)
      if found is not None:
        values[key] = found[part.region] if part else found
  if any(
    k not in values or values[k].shape != x.shape for k, x in like.items()
  ):
    return None
  return {k: np.asarray(values[k], x.dtype) for k, x in like.items()}
