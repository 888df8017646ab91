"""Whether the hosts encode and merge fragments as fast as they become due."""

import dataclasses
import math
from typing import NamedTuple

from diloco_jax.planner.estimate import Plan

# Parameters per second of one CPU core, from experiments/benchmarks: accelerators.py
# for an island's first host, and syncer.py for the contributions to a syncer.
ISLAND = 2.6e8
SYNCER = {False: 9.6e7, True: 2.05e8}
# These three are from `syncer.py --part=cores`.
SYNCER_PACKED = 7.3e8
OUTER_STEP = 1.1e8  # With its digests and broadcast, once for all islands.
PACKED_SERIAL_SHARE = 0.25
MERGE_FLOPS_PER_S = (
  8e10  # Of one core, from experiments/benchmarks/isotropic.py.
)
SPARSE_BROADCAST = 1.1e7  # Encoding and decoding, from codecs.py.
TLS_BYTES = 1.2e9  # Per second of one core, from the receiver of transport.py.
SERIAL_SHARE = 0.5  # Of the syncer's other work, from isotropic.py.
CORES_MAX = 32  # Beyond this, a longer period is the better advice.
# With three for transfers and evaluation, room never takes more than 32 cores.
ADVISED_CORES_MAX = 29
MACHINE_CORES_MAX = 125  # The largest N2 machine has three more.


class Load(NamedTuple):
  """The work of one period on one core, as a fraction of that period."""

  encoding: float  # Of an island's first host, including staging.
  merging: float  # Of each shard of the syncer.


def _merging(plan: Plan, period_s: float) -> tuple[float, float]:
  """Returns a shard's load, and the part that more cores cannot shorten."""
  quantizes = plan.upload < 2 * plan.parameters
  each_s, share = plan.islands / SYNCER[quantizes], SERIAL_SHARE
  if plan.merges_packed:
    each_s = plan.islands / SYNCER_PACKED + 1 / OUTER_STEP
    share = PACKED_SERIAL_SHARE
  passes_s = plan.parameters * (
    each_s + plan.sparse_broadcast / SPARSE_BROADCAST
  )
  whole_s = passes_s + plan.merge_flops / MERGE_FLOPS_PER_S
  if plan.has_tls:  # Each connection has threads of its own.
    whole_s += plan.islands * (plan.upload + plan.download) / TLS_BYTES
  serial_s = share * passes_s + plan.merge_serial_flops / MERGE_FLOPS_PER_S
  return whole_s / period_s / plan.shards, serial_s / period_s / plan.shards


def load(plan: Plan) -> Load | None:
  """Returns the load, or None if the step time is unknown."""
  if not plan.step_s:
    return None
  period_s = plan.period * plan.step_s
  return Load(plan.parameters / period_s / ISLAND, _merging(plan, period_s)[0])


def _shard_cores(plan: Plan, most: int) -> int | None:
  """Returns the cores with which a shard's merges keep up, by Amdahl's law."""
  if not plan.step_s:
    return None
  whole, serial = _merging(plan, plan.period * plan.step_s)
  if serial + (whole - serial) / most > 1:
    return None
  return max(1, math.ceil((whole - serial) / (1 - serial)))


def syncer_cores(plan: Plan) -> int | None:
  """Returns the cores with which all shards keep up, without any room.

  It is None if the step time is unknown, or a shard needs more than CORES_MAX.
  """
  cores = _shard_cores(plan, CORES_MAX)
  return plan.shards * cores if cores else None


def snapshot_cores(plan: Plan) -> int:
  """Returns the cores that a shard occupies while it writes a snapshot.

  A large snapshot lasts longer than a period, so merges must keep up beside it,
  however small `checkpoint.time_share` is.
  """
  return 1 if plan.checkpoints else 0


def advised_cores(plan: Plan) -> int | None:
  """Returns the cores of all shards, with room for a faster step and snapshots.

  It is None if the step time is unknown, or a shard needs more than
  ADVISED_CORES_MAX.
  """
  saving = snapshot_cores(plan)
  cores = _shard_cores(plan.faster(), ADVISED_CORES_MAX - saving)
  return plan.shards * (cores + saving) if cores else None


def with_enough_shards(plan: Plan) -> Plan | None:
  """Returns the plan with the fewest shards that keep up on one machine.

  They have room as in `advised_cores`, unless no number of shards has.
  """
  for cores in (advised_cores, syncer_cores):
    for shards in range(1, len(plan.fragments) + 1):
      if len(plan.fragments) % shards == 0:
        other = dataclasses.replace(plan, shards=shards)
        if 0 < (cores(other) or 0) <= MACHINE_CORES_MAX:
          return other
  return None


def shortest_period(plan: Plan) -> int:
  """Returns the shortest period at which the syncer keeps up with room."""
  step_s = plan.faster().step_s
  assert step_s
  cores = ADVISED_CORES_MAX - snapshot_cores(plan)
  whole, serial = _merging(plan, len(plan.fragments) * step_s)
  return math.ceil(serial + (whole - serial) / cores) * len(plan.fragments)
