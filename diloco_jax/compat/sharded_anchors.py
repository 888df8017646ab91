"""The released name of an exchange on the shards."""

from diloco_jax import algorithm as A
from diloco_jax.island.exchange import device_codec
from diloco_jax.island.exchange.on_shards import OnShards
from diloco_jax.island.exchange.owner import Exchange
from diloco_jax.island.multihost import group


class ShardedFragments(Exchange):
  """An `Exchange` with the strategy `OnShards`."""

  def __init__(
    self,
    partition: A.Partition,
    codec: device_codec.DeviceCodec,
    peers: group.Peers = group.ALONE,
  ) -> None:
    super().__init__(partition, OnShards(codec, peers))
