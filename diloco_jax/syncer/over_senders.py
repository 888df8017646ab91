"""Decodes and combines contributions that hold only parts of their fragment."""

from collections.abc import Mapping, Sequence
import functools

import jax
import jax.numpy as jnp
import numpy as np

from diloco_jax import algorithm as A
from diloco_jax.algorithm import outer
from diloco_jax.algorithm import uploads as uploads_lib
from diloco_jax.algorithm.uploads import Tensors
from diloco_jax.pytrees import PyTree
from diloco_jax.syncer import combining
from diloco_jax.transport.base import Payload


@functools.partial(jax.jit, static_argnames='is_radial')
def _partial(
  given: Sequence[jax.Array], weights: jax.Array, mask: PyTree, is_radial: bool
) -> jax.Array:
  return uploads_lib.over_senders(jnp.stack(given), weights, mask, is_radial)


class OverSenders:
  """The syncer's side of an upload filter."""

  def __init__(
    self,
    uploads: uploads_lib.Uploads,
    codec: str | A.Codec,
    rule: str | A.MergeFn,
  ) -> None:
    self._uploads, self._codec, self._rule = uploads, codec, rule
    self._partition = partition = uploads.partition
    self._selections = {
      (p, own.kind): own
      for p in range(len(partition.sizes))
      for own in (uploads.selection(p, k) for k in range(uploads.islands))
    }
    self._complete = jax.jit(
      functools.partial(
        outer.combined,
        is_embedding=partition.is_embedding,
        rule=outer.MEAN if rule == outer.ISOTROPIC else str(rule),
        stacked=partition.stacked,
      )
    )

  def decoded(self, fragment: int, payload: Payload) -> Tensors | None:
    """Returns a contribution with zeros for what it lacks, or None for another payload.

    Raises:
      ValueError: Its buffers do not fit.
    """
    if (own := self._selections.get((fragment, payload.kind))) is None:
      return None
    specs = own.specs(self._partition.specs(fragment))
    found = A.decode_received(
      A.from_buffers(specs, self._codec, payload.buffers)
    )
    return own.unpacked({k: np.asarray(x) for k, x in found.items()})

  def common(self, fragment: int, delta: Mapping[str, PyTree]) -> Tensors:
    """Returns what all islands upload, whose norms the guards may compare."""
    masks = self._uploads.masks[fragment]
    common = {k: x for k, x in delta.items() if k not in masks}
    for name, mask in masks.items():
      if mask.all(0).any():
        common[name] = delta[name][np.flatnonzero(mask.all(0))]
    return common

  def masks(
    self, fragment: int, islands: Sequence[int], weights: Sequence[float]
  ) -> dict[str, np.ndarray]:
    """Returns the masks of a merge's contributions. One without weight has nothing."""
    places = np.array(islands, int) % self._uploads.islands
    return {
      name: (mask[places].T & (np.array(weights) > 0)).T
      for name, mask in self._uploads.masks[fragment].items()
    }

  def _padded_count(self, contributions: int) -> int:
    """Returns the next power of two, or the number of islands if that suffices."""
    counts = (1, self._uploads.islands)
    return min(combining.bucket(contributions, x) for x in counts)

  def warm_up(self, fragment: int, delta: Tensors) -> None:
    """Compiles `combined` for up to one contribution of each island."""
    counts = range(1, self._uploads.islands + 1)
    for count in {*map(self._padded_count, counts)}:
      self.combined(fragment, [delta] * count, [1.0] * count, [0] * count)

  def combined(
    self,
    fragment: int,
    deltas: Sequence[Tensors],
    weights: Sequence[float],
    islands: Sequence[int],
  ) -> Tensors:
    """Applies a built-in rule, or for the isotropic one its mean."""
    missing = self._padded_count(len(deltas)) - len(deltas)
    deltas = [*deltas, *[deltas[0]] * missing]
    weights = [*weights, *[0.0] * missing]
    masks = self.masks(fragment, [*islands, *[0] * missing], weights)
    given = np.array(weights, np.float32)
    complete = [{k: x for k, x in y.items() if k not in masks} for y in deltas]
    merged: Tensors = self._complete(complete[0], complete, given)
    for name, mask in masks.items():
      is_radial = outer.is_radial(self._rule, self._partition, name)
      merged[name] = _partial([x[name] for x in deltas], given, mask, is_radial)
    return merged
