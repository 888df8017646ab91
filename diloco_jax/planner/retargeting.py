"""Adapts a config to the devices that `plan --topology` names."""

from collections.abc import Collection
import dataclasses
import math

from diloco_jax.config.schema import RunConfig
from diloco_jax.planner import estimate
from diloco_jax.planner import fitting
from diloco_jax.training import topologies


def _is_dealt(run: RunConfig, own: str) -> bool:
  """Returns whether virtual islands each take a fixed part of the topology."""
  if run.launch.runtime != 'virtual' or not own:
    return False
  return 0 < math.prod(run.mesh.sizes) < topologies.find(own).chips


def for_plan(
  run: RunConfig, own: str, given: Collection[str]
) -> dict[str, int]:
  """Returns the mesh and the microbatches that keep the batch on a run's topology.

  Args:
    run: The configuration, with the topology that is planned.
    own: The topology that the config was written for.
    given: The settings on the command line, which are never changed.
  """
  name, processes = run.mesh.topology, run.mesh.processes
  changes: dict[str, int] = {}
  if name and 'mesh.processes' not in given:
    processes = topologies.find(name).hosts
  if name != own and own in topologies.Allowed() and not _is_dealt(run, own):
    chips = (
      topologies.find(name).chips if name else len(estimate.local_devices(run))
    )
    mesh = dataclasses.replace(run.mesh, topology=own, processes=processes)
    changes = fitting.adjustments(
      dataclasses.replace(run, mesh=mesh),
      chips,
      processes,
      given,
      keeps_batch=True,
    )
  if processes != run.mesh.processes:
    changes['mesh.processes'] = processes
  return changes
