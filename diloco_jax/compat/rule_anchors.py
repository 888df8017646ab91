"""The released name of an exchange by an island rule."""

from diloco_jax import algorithm as A
from diloco_jax.island.exchange import rule_boundary
from diloco_jax.island.exchange.by_rule import ByRule
from diloco_jax.island.exchange.owner import Exchange
from diloco_jax.island.multihost import group


class RuleFragments(Exchange):
  """An `Exchange` with the strategy `ByRule`."""

  def __init__(
    self,
    partition: A.Partition,
    boundary: rule_boundary.RuleBoundary,
    upload: str | A.Codec,
    download: str | A.Codec,
    peers: group.Peers,
  ) -> None:
    super().__init__(
      partition, ByRule(partition, boundary, upload, download, peers)
    )
