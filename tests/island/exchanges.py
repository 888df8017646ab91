"""Builds an island's exchange without a configuration."""

import jax

from diloco_jax.algorithm.exchange import Arithmetic
from diloco_jax.island.exchange import programs
from diloco_jax.island.exchange.boundary import Boundary
from diloco_jax.island.exchange.owner import Exchange
from diloco_jax.island.multihost import group


def boundary(
  partition, *, alpha=0.0, upload='f32', download='f32', adopt='rebase',
  error_feedback=False, error_decay=1.0, rule=None, shardings=None, offload=False,
):  # fmt: skip
  """By default, the parameters are a flat dictionary on the first device."""
  if shardings is None:
    where = jax.sharding.make_single_device_sharding(jax.local_devices()[0])
    shardings = dict.fromkeys(partition.shapes, where)
  decay = error_decay if error_feedback else None
  arithmetic = Arithmetic(adopt, alpha, upload, decay, rule)
  design = programs.Design(arithmetic, download)
  return Boundary(partition, design, shardings, offloads=offload)


class Fragments(Exchange):
  """The exchange of an island that is training."""

  def __init__(self, partition, *, peers=group.ALONE, **settings):
    made = boundary(partition, **settings)
    super().__init__(partition, made.design.download, made, peers)
    self.upload, self.is_training = made.design.arithmetic.upload, True
