"""Fits a config that was written for other devices to those that are here."""

from collections.abc import Collection, Mapping
import dataclasses
import math

from diloco_jax.config.schema import RunConfig
from diloco_jax.training import sharding
from diloco_jax.training import topologies


def replace(run: RunConfig, settings: Mapping[str, object]) -> RunConfig:
  """Returns a config with other values for settings such as `data.batch`."""
  for path, value in settings.items():
    section, _, name = path.partition('.')
    if name:
      value = dataclasses.replace(getattr(run, section), **{name: value})
    run = dataclasses.replace(run, **{section: value})  # type: ignore[arg-type]
  return run


def batch_shards(mesh: sharding.MeshOptions, devices: int) -> int:
  """Returns the number of parts into which the devices divide a microbatch."""
  sizes = dict(
    zip(sharding.AXES, sharding.axis_sizes(mesh, devices), strict=True)
  )
  return math.prod(sizes[x] for x in sharding.BATCH_AXES)


def adjustments(
  run: RunConfig,
  devices: int,
  processes: int,
  given: Collection[str],
  *,
  keeps_batch: bool = False,
) -> dict[str, int]:
  """Returns the settings with which a config runs on this many devices.

  The tensor and expert axes keep their sizes as far as possible, then fsdp
  does, and each shard of the batch keeps its number of rows.

  Args:
    run: The configuration.
    devices: The number of devices of all processes.
    processes: The number of processes.
    given: The settings on the command line, which are never changed. If one is
      a mesh axis, the user has written the config for these devices.
    keeps_batch: Whether to change the number of microbatches instead of the batch,
      if the new shards divide the batch.

  Raises:
    UserError: The mesh does not fit the config's own topology.
  """
  if any(f'mesh.{axis}' in given for axis in sharding.AXES):
    return {}
  mesh = run.mesh
  intended = math.prod(size for size in mesh.sizes if size != -1)
  if mesh.topology:
    intended = topologies.find(mesh.topology).chips
  elif -1 in mesh.sizes:
    everywhere = devices // processes * mesh.processes
    intended = intended if everywhere % intended else everywhere
  if intended == devices:
    return {}
  old = dict(
    zip(sharding.AXES, sharding.axis_sizes(mesh, intended), strict=True)
  )
  new, rest = {}, devices
  for axis in ('tensor', 'expert', 'fsdp'):
    new[axis] = math.gcd(old[axis], rest)
    rest //= new[axis]
  new['data'] = rest
  settings = {f'mesh.{x}': new[x] for x in old if new[x] != getattr(mesh, x)}
  before, after = (
    run.inner.accumulate * math.prod(sizes[x] for x in sharding.BATCH_AXES)
    for sizes in (old, new)
  )
  rows, rest = divmod(run.data.batch * run.inner.accumulate, after)
  is_free = not {'inner.accumulate', 'data.batch'} & set(given)
  if keeps_batch and not rest and is_free:
    least = min(rows, math.ceil(run.inner.accumulate * before / after))
    parts = next(n for n in range(least, rows + 1) if rows % n == 0)
    changed = (
      {'inner.accumulate': parts} if parts != run.inner.accumulate else {}
    )
    return settings | changed
  batch = math.ceil(run.data.batch / before) * after
  if keeps_batch and run.data.batch % after == 0:
    batch = run.data.batch
  if batch != run.data.batch and 'data.batch' not in given:
    settings['data.batch'] = batch
  return settings
