"""Enables FP8 for a task's loss, and finds the precisions that a program uses."""

import contextlib

from jax.extend import core
import jax.numpy as jnp
from jax.sharding import AbstractMesh
from jax.sharding import Mesh
from jax.typing import DTypeLike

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


def products(
  mesh: Mesh | AbstractMesh, *, in_fp8: bool
) -> contextlib.AbstractContextManager[None]:
  """Returns the context in which to trace a task's loss. A CPU emulates FP8.

  Raises:
    UserError: FP8 is wanted on accelerators that have no units for it.
  """
  if not in_fp8:
    return contextlib.nullcontext()
  device = xla.device_kind(mesh)
  if device != 'cpu' and not _has_fp8_units(mesh):
    expected = 'an NVIDIA GPU with compute capability 8.9 or later'
    raise UserError(
      [Problem('inner.fp8', f'True, on {device}', expected, _FIX)]
    )
  from diloco_jax.models import fp8

  context: contextlib.AbstractContextManager[None] = fp8.enabled(True)
  return context


def check_uses_fp8(loss: core.Jaxpr) -> None:
  """Raises UserError if FP8 has changed nothing in a traced loss."""
  if not has_dtype(loss, jnp.float8_e4m3fn):
    got = 'True, for a loss that does not call the built-in transformer'
    raise UserError([Problem('inner.fp8', got, '', _FIX)])


def has_dtype(jaxpr: core.Jaxpr, dtype: DTypeLike) -> bool:
  """Returns whether a program computes any value of this type."""
  values = (x for equation in jaxpr.eqns for x in equation.outvars)
  return any(getattr(x.aval, 'dtype', None) == dtype for x in values) or any(
    has_dtype(x, dtype) for x in core.subjaxprs(jaxpr)
  )
