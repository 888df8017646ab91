"""The parts of the model that each island uploads, under an upload filter.

A tensor is *partial* if some island does not upload all of it. Its *mask* has an axis of
islands, and a second one if it selects rows, which are the indices of its first axis.
"""

from collections.abc import Callable, Mapping
import dataclasses
import functools
import hashlib
import itertools

import jax
import jax.numpy as jnp
import numpy as np

from diloco_jax.algorithm import pseudogradient
from diloco_jax.algorithm.fragments import Partition
from diloco_jax.algorithm.slices import Shape
from diloco_jax.pytrees import PyTree

# It takes a parameter's path, the island's index and the number of islands.
UploadFilter = Callable[[str, int, int], bool | slice]
Masks = Mapping[str, np.ndarray | jax.Array]
Tensors = dict[str, PyTree]
_OF_VARIABLE = '/value'  # It ends the path of every leaf of an `nnx.State`.
_NOTHING = ''  # This tensor of one zero fills a message that would be empty.


def masked(
  masks: Masks, tensors: Tensors, other: Tensors | None = None
) -> Tensors:
  """Replaces what the masks leave out by the values of `other`, or by zeros."""
  found = dict(tensors)
  for name, mask in masks.items():
    x = tensors[name]
    along = mask.reshape(mask.shape + (1,) * (x.ndim - mask.ndim))
    found[name] = jnp.where(along, x, other[name] if other else 0)
  return found


@dataclasses.dataclass(frozen=True)
class Selection:
  """What one island uploads of a fragment.

  Attributes:
    parts: The name, the shape and the uploaded rows of each incomplete tensor.
    kind: The name under which its payloads travel.
  """

  parts: tuple[tuple[str, Shape, range], ...] = ()
  kind: str = ''

  @property
  def masks(self) -> Masks:
    return {
      name: np.isin(np.arange(shape[0]), rows) if rows else np.array(False)
      for name, shape, rows in self.parts
    }

  def packed(self, tensors: Mapping[str, PyTree]) -> Tensors:
    """Returns only the uploaded values."""
    found = dict(tensors)
    for name, _, rows in self.parts:
      whole = found.pop(name)
      if rows:
        found[name] = whole[rows.start : rows.stop : rows.step]
    return found or {_NOTHING: jnp.zeros(1, jnp.float32)}

  def specs(self, whole: Mapping[str, jax.ShapeDtypeStruct]) -> Tensors:
    """Returns the shapes of the result of `packed`."""
    return dict(jax.eval_shape(self.packed, whole) if self.parts else whole)

  def unpacked(self, tensors: Mapping[str, PyTree]) -> Tensors:
    """Inverts `packed`, with zeros. On the host, those occupy no memory."""
    is_host = all(isinstance(x, np.ndarray) for x in tensors.values())
    found = dict(tensors)
    for name, shape, rows in self.parts:
      whole: PyTree = (np if is_host else jnp).zeros(shape, np.float32)
      region = slice(rows.start, rows.stop, rows.step)
      if rows and is_host:
        whole[region] = tensors[name]
      elif rows:
        whole = whole.at[region].set(tensors[name])
      found[name] = whole
    if self.parts:
      found.pop(_NOTHING, None)
    return found


EVERYTHING = Selection()


def _path(partition: Partition, name: str) -> str:
  return partition.slices[name].tensor if name in partition.slices else name


def _for_variables(
  declared: UploadFilter, path: str, island: int, islands: int
) -> bool | slice:
  return declared(path.removesuffix(_OF_VARIABLE), island, islands)


def _mask(
  declared: UploadFilter, partition: Partition, name: str, islands: int
) -> np.ndarray:
  part = partition.slices.get(name)
  path = _path(partition, name)
  shape = part.tensor_shape if part else partition.shapes[name]
  mask = np.zeros((islands, *shape[:1]), bool)
  for island in range(islands):
    chosen = declared(path, island, islands)
    if isinstance(chosen, bool | np.bool_):
      mask[island] = chosen
    elif isinstance(chosen, slice) and shape:
      mask[island, chosen] = True
    else:
      raise ValueError(
        f'the upload filter returns {chosen!r} for {path} of shape {shape}, instead of'
        ' True, False or a slice of the first axis'
      )
  mask = mask[:, part.region[0]] if part else mask
  rows = mask.reshape(islands, -1)
  if name in partition.stacked or (rows.any(1) != rows.all(1)).any():
    return mask
  return np.asarray(rows.all(1))


class Uploads:
  """An upload filter's choices for all fragments and islands.

  Attributes:
    masks: For each fragment, those of its partial tensors.
    digests: They identify each fragment's choices, since a shard knows only its own.
  """

  def __init__(
    self, declared: UploadFilter, partition: Partition, islands: int
  ) -> None:
    """Raises ValueError if a choice is malformed."""
    self.partition, self.islands = partition, islands
    paths = (_path(partition, x) for x in partition.shapes)
    if all(x.endswith(_OF_VARIABLE) for x in paths):
      declared = functools.partial(_for_variables, declared)
    self.masks: list[dict[str, np.ndarray]] = []
    self.digests: list[str] = []
    for names in partition.names:
      every = {x: _mask(declared, partition, x, islands) for x in names}
      self.masks.append({k: x for k, x in every.items() if not x.all()})
      digest = hashlib.sha256()
      for name, mask in self.masks[-1].items():
        digest.update(name.encode() + mask.tobytes())
      self.digests.append(digest.hexdigest()[:16])

  def check(self) -> None:
    """Raises ValueError if the steps of an island would reach no parameter."""
    partial = [x for own in self.masks for x in own.values()]
    if len(partial) == sum(map(len, self.partition.names)):
      for island in range(self.islands):
        if not any(x[island].any() for x in partial):
          raise ValueError(
            f'the upload filter selects nothing for island {island} of {self.islands}'
          )

  def selection(self, fragment: int, island: int) -> Selection:
    island %= self.islands
    parts = []
    for name, mask in self.masks[fragment].items():
      if not mask[island].all():
        # The rows that two slices have in common are evenly spaced too.
        found = np.flatnonzero(mask[island]).tolist()
        step = next((y - x for x, y in itertools.pairwise(found)), 1)
        rows = range(found[0], found[-1] + 1, step) if found else range(0)
        parts.append((name, self.partition.shapes[name], rows))
    return Selection(tuple(parts), f'{island}/{self.digests[fragment]}')


def over_senders(
  stack: jax.Array, weights: jax.Array, mask: PyTree, is_radial: bool
) -> jax.Array:
  """Returns a partial tensor's mean or RDA over those who have sent each row."""

  def merged(stack: jax.Array, is_sent: jax.Array) -> PyTree:
    own = jnp.where(is_sent, weights, 0)
    shares = own / jnp.where(own.sum() > 0, own.sum(), 1)
    mean = pseudogradient.stacked_sum(stack, shares)
    if not is_radial:
      return mean
    sums = pseudogradient.radial_sums(stack, shares)
    return pseudogradient.from_radial_sums(*sums, mean)

  return jnp.asarray(
    (jax.vmap(merged, 1) if mask.ndim > 1 else merged)(stack, mask)
  )


def without_unsent(
  sent: Masks, updates: Tensors, state: PyTree, before: PyTree
) -> tuple[Tensors, PyTree]:
  """Takes back an outer step for all that nobody has sent.

  Args:
    sent: Whether any contribution has each partial tensor, or each of its rows.
    updates: The change of the fragment.
    state: The outer optimizer's new state, in which a tensor's name marks its arrays.
    before: Its previous state.
  """

  def kept(path: tuple[object, ...], new: PyTree, old: PyTree) -> PyTree:
    keys = (getattr(x, 'key', None) for x in path)
    name = next((x for x in keys if x in sent), None)
    if name is None:
      return new
    mask, shape = sent[name], updates[name].shape
    if mask.ndim and jnp.shape(new)[-len(shape) :] == shape:
      return jnp.where(mask.reshape(-1, *[1] * (len(shape) - 1)), new, old)
    return jnp.where(mask.any(), new, old)

  return masked(sent, updates), jax.tree.map_with_path(kept, state, before)
