"""Reads the checkpoints of version 0.1.0.

Their manifest has no format number, and one digest for each group of arrays. An
island's 16-bit parameters are stored without float32 master weights.
"""

from collections.abc import Mapping

import jax.numpy as jnp
import numpy as np

from diloco_jax import algorithm as A
from diloco_jax.storage import arrays
from diloco_jax.storage import named
from diloco_jax.storage.arrays import StoredArray


class FirstFormat:
  """The arrays of such a checkpoint."""

  def __init__(
    self,
    folder: arrays.Folder,
    manifest: Mapping[str, Mapping[str, Mapping[str, str] | str]],
  ):
    self._folder = folder
    self._manifest = manifest
    self.groups = list(manifest['dtypes'])

  def open(self, group: str) -> dict[str, StoredArray]:
    """Returns a group's arrays by name. Raises ValueError if one was altered."""
    members = {
      name: self._folder.open(f'{group}.{name}')
      for name in self._manifest['dtypes'][group]
    }
    lazy = {
      k: arrays.Lazy(x.shape, x.dtype, x.read) for k, x in members.items()
    }
    if A.tree_digest(lazy) != self._manifest['digests'][group]:
      raise ValueError(f'the values of {group!r} were altered')
    return members


def master_weights(
  specs: Mapping[str, named.Spec], stored: Mapping[str, StoredArray]
) -> dict[str, np.ndarray]:
  """Returns the 16-bit arrays that are float32 today, with that type."""
  return {
    name: x.read().astype(np.float32)
    for name, x in stored.items()
    if name in specs
    and specs[name].dtype == 'float32'
    and jnp.issubdtype(x.dtype, jnp.floating)
    and x.dtype.itemsize < 4
  }
