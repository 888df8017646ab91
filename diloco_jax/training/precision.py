"""Decides whether a task can be trained in FP8 on a mesh."""

import contextlib

from jax.sharding import AbstractMesh
from jax.sharding import Mesh

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import xla
from diloco_jax.training import topologies

_FIRST_WITH_FP8 = 8, 9  # NVIDIA's compute capability.
_FIX = 'set inner.fp8=False'


def _has_fp8_units(mesh: Mesh | AbstractMesh) -> bool:
  if isinstance(mesh, Mesh):
    # Other vendors' devices have no compute capability, or one that is no number.
    capability = getattr(mesh.devices.flat[0], 'compute_capability', '')
    major, _, minor = capability.partition('.')
    return major.isdecimal() and (int(major), int(minor)) >= _FIRST_WITH_FP8
  gpus = {x.device_kind: x.gpu for x in topologies.GPUS.values()}
  gpu = gpus.get(xla.device_kind(mesh))
  return gpu is not None and gpu.capability >= _FIRST_WITH_FP8


def fp8(
  task: object, mesh: Mesh | AbstractMesh, *, enabled: bool
) -> contextlib.AbstractContextManager[None]:
  """Returns the context in which to trace a task's loss. A CPU emulates FP8.

  Raises:
    UserError: FP8 is enabled, and the task or the accelerators do not support it.
  """
  if not enabled:
    return contextlib.nullcontext()
  if not hasattr(task, 'in_fp8'):
    got = 'True, for a task without the built-in transformer'
    expected = 'a built-in text task, or a subclass of one'
    raise UserError([Problem('inner.fp8', got, expected, _FIX)])
  device = xla.device_kind(mesh)
  if device != 'cpu' and not _has_fp8_units(mesh):
    expected = 'an NVIDIA GPU with compute capability 8.9 or later'
    raise UserError(
      [Problem('inner.fp8', f'True, on {device}', expected, _FIX)]
    )
  context: contextlib.AbstractContextManager[None] = task.in_fp8()
  return context
