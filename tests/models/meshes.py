"""Meshes of devices that this machine does not have."""

import dataclasses

import jax

from diloco_jax.training import sharding

EIGHT_DEVICES = '--xla_force_host_platform_device_count=8'


def abstract(kind, **sizes):
  """Returns a mesh of devices of this `device_kind`, or of unknown ones."""
  device = None
  if kind is not None:
    known = jax.sharding.Mesh(jax.devices()[:1], ('data',)).abstract_mesh
    device = dataclasses.replace(
      known.abstract_device, device_kind=kind, num_cores=1
    )
  return jax.sharding.AbstractMesh(
    tuple(sizes.get(axis, 1) for axis in sharding.AXES),
    sharding.AXES,
    axis_types=(jax.sharding.AxisType.Auto,) * len(sharding.AXES),
    abstract_device=device,
  )
