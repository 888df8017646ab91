"""Counters that any rule advances through `Turn`."""

from collections.abc import Mapping

from diloco_jax.protocol.immutable import Record


class Counts(Record):
  """These only grow, and start again with each syncer.

  Attributes:
    next_round: The number of the next round or early pull.
    refusals: The rejected messages, by reason.
  """

  next_round: int = 0
  refusals: Mapping[str, int] = {}
