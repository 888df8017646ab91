"""Reads the shards of an array without keeping the array alive."""

from collections.abc import Sequence

import jax


def addressable(x: jax.Array) -> Sequence[jax.Shard]:
  """Returns `x.addressable_shards`.

  JAX before 0.10.2 caches them in the array. On one device, the only shard is the
  array itself, whose memory then stays in use until a garbage collection.
  """
  shards = x.addressable_shards
  if len(shards) == 1:
    vars(x).pop('addressable_shards', None)
  return shards
