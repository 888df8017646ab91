"""Builds an island's exchange with each strategy."""

from diloco_jax.island.exchange.by_rule import ByRule
from diloco_jax.island.exchange.device_ops import Boundary
from diloco_jax.island.exchange.on_shards import OnShards
from diloco_jax.island.exchange.owner import Exchange
from diloco_jax.island.exchange.plain import Plain
from diloco_jax.island.multihost import group


class Fragments(Exchange):
  def __init__(
    self, partition, *, alpha, upload, download, error_feedback=False,
    shardings=None, offload=False, peers=group.ALONE, error_decay=1.0,
  ):  # fmt: skip
    boundary = Boundary(partition, alpha, shardings, offload)
    plain = Plain(
      partition, boundary, upload, download, peers, error_feedback, error_decay
    )
    super().__init__(partition, plain)

  @property
  def pending(self):
    """For each unresolved capture, the memory if it is merged, and its whole Δ."""
    return {
      key: (x.memory, x.delta or {})
      for key, x in self.captures.items()
      if x.memory is not None
    }


class RuleFragments(Exchange):
  def __init__(self, partition, boundary, upload, download, peers):
    strategy = ByRule(partition, boundary, upload, download, peers)
    super().__init__(partition, strategy)


class ShardedFragments(Exchange):
  def __init__(self, partition, codec, peers=group.ALONE):
    super().__init__(partition, OnShards(codec, peers))
