"""The initial parameters as an island makes them, in place of a download."""

from collections.abc import Callable
import logging

import numpy as np

from diloco_jax import algorithm as A
from diloco_jax.errors import UserError
from diloco_jax.island.multihost.group import Host
from diloco_jax.pytrees import PyTree


class InitialParameters:
  """Makes the parameters on first use. The caller verifies their digests."""

  def __init__(
    self, partition: A.Partition, make: Callable[[], PyTree]
  ) -> None:
    self._partition = partition
    self._make: Callable[[], PyTree] | None = make
    self._params: PyTree = None

  def fragment(self, index: int, codec: str | A.Codec) -> Host | None:
    """Returns a fragment as `codec` rounds it, or None if it cannot be made."""
    make = self._make
    self._make = None
    if make is not None:
      try:
        self._params = make()
      except (UserError, OSError) as error:
        logging.info('the initial parameters are downloaded: %s', error)
    if self._params is None:
      return None
    values = self._partition.take(self._params, index)
    floats = {name: np.array(x, np.float32) for name, x in values.items()}
    return A.decode(A.encode(floats, codec))
