"""The memory of an island's exchange, from the shapes of its programs."""

from typing import NamedTuple

import jax

from diloco_jax import algorithm as A
from diloco_jax.config.schema import RunConfig
from diloco_jax.island.exchange import programs
from diloco_jax.island.exchange.views import Location
from diloco_jax.pytrees import PyTree
from diloco_jax.runs.method import layout
from diloco_jax.training import sharding


class Sizes(NamedTuple):
  """Bytes on one device. Only the first two are sums over all fragments.

  Attributes:
    anchors: The anchors.
    states: The states of the rule and the codec.
    message: The largest encoded contribution.
    capture: What else the largest contribution keeps until its merge.
    broadcast: The largest encoded broadcast.
    adoption: What the largest program needs for a moment, if all of its inputs were offloaded.
  """

  anchors: int
  states: int
  message: int
  capture: int
  broadcast: int
  adoption: int


def of(
  run: RunConfig,
  partition: A.Partition,
  params: PyTree,
  *,
  is_simulated: bool = False,
) -> Sizes:
  """Returns the sizes, given the shapes and shardings of the parameters."""
  design = layout.design(run, partition)._replace(is_simulated=is_simulated)
  shardings = jax.tree.map(lambda x: x.sharding, params)
  made = [
    programs.of(design, Location(partition, p, shardings))
    for p in range(len(partition.sizes))
  ]
  each = [
    {k: sharding.device_bytes(x) for k, x in own.shapes.items()} for own in made
  ]
  # Decoding a difference takes two values, and sending writes a second codec state.
  decoding = programs.NEW, programs.NEW
  sending = (
    programs.ANCHOR,
    programs.RULE,
    programs.DELTA,
    programs.CODEC,
    programs.CODEC,
  )
  receiving = {programs.NEW, *made[0].needs(programs.BY_RULE)} - {programs.WIRE}

  def sizes(*kinds: str) -> list[int]:
    return [sum(own[x] for x in kinds) for own in each]

  return Sizes(
    sum(sizes(programs.ANCHOR)),
    sum(sizes(programs.RULE, programs.CODEC)),
    max(sizes(programs.WIRE)),
    max(sizes(programs.DELTA, programs.CODEC)),
    max(sizes(programs.BROADCAST)),
    max(*sizes(*decoding), *sizes(*sending), *sizes(*receiving)),
  )


def saved_bytes(run: RunConfig, partition: A.Partition) -> int:
  """Returns the size of an island's states, on all of its devices together."""
  arithmetic = layout.design(run, partition).arithmetic
  every = (dict(partition.specs(p)) for p in range(len(partition.sizes)))
  return sharding.whole_bytes([programs.states(arithmetic, x) for x in every])
