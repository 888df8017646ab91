"""Predicts the peak resident memory of each process of a run."""

import collections
import math
from typing import NamedTuple

from diloco_jax.config import overrides
from diloco_jax.config.schema import RunConfig
from diloco_jax.host.host_memory import available_bytes as available_bytes
from diloco_jax.planner import estimate
from diloco_jax.runs.memory import virtual_memory
from diloco_jax.tasks.base import Task

MIB = 1 << 20
# Python, JAX, Orbax and gRPC once they are imported and running, and what the
# compiled programs and their caches add for each parameter tensor. Both are
# fitted to the runs of experiments/benchmarks/scale on Linux with the CPU backend.
RUNTIME_BYTES = 330 * MIB
ISLAND_BYTES_PER_TENSOR = 2 * MIB
OTHER_BYTES_PER_TENSOR = 1 * MIB
CONNECTION_BYTES = 4 * MIB  # The buffers and threads of an island at a shard.
# Unless they go piece by piece, merges take each tensor of each island as an argument.
MERGE_BYTES_PER_ARGUMENT = MIB // 4


class Peaks(NamedTuple):
  """The peak resident bytes of one process of each role."""

  island: int
  syncer: int
  evaluator: int


def peaks(plan: estimate.Plan, temporary_bytes: int | None = None) -> Peaks:
  """Returns the peak resident memory of each role.

  Args:
    plan: The plan of the run.
    temporary_bytes: What the compiled step needs on one device while it runs.
      Without it, the plan's estimate of the activations is used.
  """
  island = sum(plan.host.values())
  if plan.on_cpu:
    step = plan.activations if temporary_bytes is None else temporary_bytes
    island += plan.local_chips * (sum(plan.chip.values()) + step)
  other = RUNTIME_BYTES + plan.tensors * OTHER_BYTES_PER_TENSOR
  merges = plan.islands * plan.tensors * MERGE_BYTES_PER_ARGUMENT
  if plan.merges_in_pieces:
    merges = plan.islands * plan.shards * CONNECTION_BYTES
  return Peaks(
    island=island + RUNTIME_BYTES + plan.tensors * ISLAND_BYTES_PER_TENSOR,
    syncer=other
    + math.ceil((sum(plan.syncer.values()) + merges) / plan.shards),
    evaluator=other + sum(plan.evaluator.values()) if plan.evaluator else 0,
  )


def machine_bytes(plan: estimate.Plan, temporary_bytes: int | None) -> int:
  """Returns the peak of a run of equal islands that is all on one machine."""
  if virtual := plan.virtual:
    total = RUNTIME_BYTES + sum(virtual.host.values())
    step = plan.activations if temporary_bytes is None else temporary_bytes
    devices = plan.on_cpu * virtual.groups * plan.chips  # At most this full.
    return total + devices * virtual_memory.peak(virtual.first_device, step)
  peak = peaks(plan, temporary_bytes)
  return plan.islands * peak.island + plan.shards * peak.syncer + peak.evaluator


def warning(run: RunConfig, task: Task, devices_each: int) -> str:
  """Returns a warning if a run will not fit into this machine's memory, or ''."""
  islands = collections.Counter(
    overrides.of_island(run, k) for k in range(run.island_count)
  )
  needed = 0
  for own, count in islands.items():
    peak = peaks(estimate.local_plan(own, task, devices_each))
    needed += count * own.mesh.processes * peak.island
  needed += run.sync.shards * peak.syncer + peak.evaluator
  if run.launch.runtime == 'threads':  # All roles share one runtime.
    needed -= (run.island_count + run.sync.shards) * RUNTIME_BYTES
  available = available_bytes()
  if needed <= available:
    return ''
  return (
    f'this run needs about {needed / 2**30:.1f} GiB of memory at its peak, and'
    f' {available / 2**30:.1f} GiB are available; the system may kill its'
    ' processes. `python -m diloco_jax plan` shows what each one needs. Fewer'
    ' islands, a smaller data.batch, model.remat=True or checkpoint.every_s=0'
    ' need less'
  )
