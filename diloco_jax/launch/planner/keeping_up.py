"""Whether the hosts encode and merge fragments as fast as they become due."""

from typing import NamedTuple

from diloco_jax.launch.planner.estimate import Plan

# Parameters per second of one CPU core, from experiments/bench: accelerators.py
# for an island's first host, and syncer.py for the contributions to a syncer.
ISLAND_ON_DEVICES = 2.6e8
ISLAND_ON_HOST = {False: 8.8e7, True: 3.7e7}  # By whether it quantizes.
SYNCER = {False: 9.6e7, True: 2.05e8}
MERGE_FLOPS_PER_S = 8e10  # Of one core, from experiments/bench/isotropic.py.
SPARSE_BROADCAST = 1.1e7  # Encoding and decoding, from codecs.py.


class Load(NamedTuple):
  """The work of one period on one core, as a fraction of that period."""

  encoding: float  # Of an island's first host, including staging.
  merging: float  # Of each shard of the syncer.


def load(plan: Plan) -> Load | None:
  """Returns the load, or None if the step time is unknown."""
  if not plan.step_s:
    return None
  due = plan.parameters / (plan.period * plan.step_s)
  quantizes = plan.upload < 2 * plan.parameters
  island = ISLAND_ON_HOST[quantizes]
  if plan.codes_on_devices:
    island = ISLAND_ON_DEVICES
  merging = due * plan.islands / SYNCER[quantizes]
  merging += plan.merge_flops / MERGE_FLOPS_PER_S / (plan.period * plan.step_s)
  merging += plan.sparse_broadcast * due / SPARSE_BROADCAST
  return Load(due / island, merging / plan.shards)
