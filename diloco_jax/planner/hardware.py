"""Google Cloud's TPU slices and CPU machines, from their public data sheets."""

import re
from typing import NamedTuple

from diloco_jax.training import topologies

SLICE_DISK_GIB = 80  # What the system leaves of a TPU VM's 100 GiB boot disk.

# The machine types for the syncer, by increasing memory.
MACHINES_GIB = {
  'n2-standard-8': 32,
  **{f'n2-highmem-{x}': 8 * x for x in (8, 16, 32, 48, 64, 80, 96)},
  'n2-highmem-128': 864,
}


class _Generation(NamedTuple):
  kind: str  # Its name in `mesh.topology`, if it has one.
  image: str
  cores_per_device: int  # The number in an accelerator type counts cores.
  cores_per_host: int  # In a slice of several hosts.
  host_gib_per_core: int  # 0 if it is not known.


_GENERATIONS = {
  'v2': _Generation('', 'tpu-ubuntu2204-base', 1, 8, 0),
  'v3': _Generation('', 'tpu-ubuntu2204-base', 1, 8, 0),
  'v4': _Generation('v4', 'tpu-ubuntu2204-base', 2, 8, 50),
  'v5litepod': _Generation('v5e', 'v2-alpha-tpuv5-lite', 1, 4, 48),
  'v5p': _Generation('v5p', 'v2-alpha-tpuv5', 2, 8, 56),
  'v6e': _Generation('v6e', 'v2-alpha-tpuv6e', 1, 4, 176),
}


class Slice(NamedTuple):
  """A type of TPU slice. Its memory figures are 0 if they are not known."""

  name: str  # The accelerator type, such as v5litepod-16.
  image: str
  hosts: int
  devices: int
  memory_gib: int  # Of one host.
  device_bytes: int


def find(accelerator_type: str) -> Slice | None:
  """Returns the slice of an accelerator type, or None for an unknown one."""
  match = re.fullmatch(r'(\w+)-([1-9][0-9]*)', accelerator_type)
  if match is None or match[1] not in _GENERATIONS:
    return None
  generation, cores = _GENERATIONS[match[1]], int(match[2])
  hosts = 1 if cores <= 8 else cores // generation.cores_per_host
  chip = topologies.CHIPS.get(generation.kind)
  return Slice(
    name=accelerator_type,
    image=generation.image,
    hosts=hosts,
    devices=max(1, cores // generation.cores_per_device),
    memory_gib=generation.host_gib_per_core * cores // hosts,
    device_bytes=chip.memory_bytes if chip else 0,
  )


def of_topology(topology: str) -> Slice:
  """Returns the slice for a `mesh.topology` that names TPUs."""
  found = find(topologies.accelerator_type(topologies.tpu(topology)))
  assert found is not None
  return found


def topology_of(host: Slice) -> str:
  """Returns the `mesh.topology` of a slice, or '' if it has none."""
  return next((x for x in topologies.NAMES if of_topology(x) == host), '')


def machine_cores(machine: str) -> int:
  """Returns the cores of one of MACHINES_GIB, each of which is two vCPUs."""
  return int(machine.rpartition('-')[2]) // 2


def machine_for(memory_gib: int, cores: int = 0) -> str | None:
  """Returns the smallest machine type with this much memory, if any.

  It also has this many cores, or else the most that there are.
  """
  fitting = [k for k, x in MACHINES_GIB.items() if x >= memory_gib]
  enough = [x for x in fitting if machine_cores(x) >= cores]
  return next(iter(enough or fitting[-1:]), None)
