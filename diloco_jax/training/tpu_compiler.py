"""The real TPU compiler, on a machine without a TPU."""

import importlib.util
import os
from typing import Any, NamedTuple

import jax

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.training import topologies

# The library looks for a TPU when it is loaded; there is none to be found, and
# none to be kept from others.
_NO_TPU = {
  'ALLOW_MULTIPLE_LIBTPU_LOAD': '1',
  'TPU_ACCELERATOR_TYPE': 'v5litepod-16',
  'TPU_SKIP_MDS_QUERY': '1',
  'TPU_WORKER_HOSTNAMES': 'localhost',
}


class Compiled(NamedTuple):
  """What the compiler says of one step on one chip."""

  bytes: int  # taken by a step, with all that is carried to the next
  temporary_bytes: int  # of these, only while it runs
  flops: float  # by its cost analysis, which counts loops once
  accessed_bytes: float  # likewise
  too_large: str = ''  # the compiler's own words; '': it fits
  evaluation_bytes: int = 0  # Like `bytes`; 0 if it is on other devices.


def is_installed() -> bool:
  """Whether the extra `tpu` is there."""
  return importlib.util.find_spec('libtpu') is not None


def devices(topology: str) -> list[Any]:
  """The chips of a slice, to compile for.

  Raises:
    UserError: this compiler does not know the slice.
  """
  from jax.experimental import topologies as jax_topologies

  os.environ.update(_NO_TPU)
  # The compiler assumes hosts of four chips, so a single chip is one of those.
  wanted = topologies.find(topology)
  try:
    return jax_topologies.get_topology_desc(
      platform='tpu', topology_name=wanted.name.replace(':1x1', ':2x2')
    ).devices[: wanted.chips]
  except jax.errors.JaxRuntimeError as e:
    problem = Problem(
      'mesh.topology', topology, 'a slice that this TPU compiler knows', str(e)
    )
    raise UserError([problem]) from e


def compile_step(traced: jax.stages.Traced) -> Compiled:
  """Compile a step that was traced for the chips of a slice."""
  try:
    compiled = traced.lower().compile()
  except jax.errors.JaxRuntimeError as e:
    if 'RESOURCE_EXHAUSTED' not in str(e):
      raise
    return Compiled(0, 0, 0, 0, too_large=str(e).splitlines()[0])
  return describe(compiled)


def describe(compiled: jax.stages.Compiled) -> Compiled:
  """Returns the compiler's figures for a program, on any platform."""
  memory, cost = compiled.memory_analysis(), compiled.cost_analysis() or {}
  return Compiled(
    bytes=memory.argument_size_in_bytes
    + memory.output_size_in_bytes
    - memory.alias_size_in_bytes
    + memory.temp_size_in_bytes
    + memory.generated_code_size_in_bytes,
    temporary_bytes=memory.temp_size_in_bytes,
    flops=cost.get('flops', 0),
    accessed_bytes=cost.get('bytes accessed', 0),
  )
