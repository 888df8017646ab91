"""Options for the XLA compiler."""

from collections.abc import Callable, Iterator
import contextlib
import functools
import os
import re
import threading

import jax
from jax.sharding import AbstractMesh
from jax.sharding import Mesh

from diloco_jax.host import cache_reads
from diloco_jax.pytrees import PyTree

# Every role imports this module before it compiles anything.
cache_reads.install()

_THRESHOLD = 'jax_persistent_cache_min_compile_time_secs'
_DEFAULT_THRESHOLD_S = 1.0
# These let the collectives of a sharded step overlap with its computation. GPUs
# can also pipeline collectives across layers, which takes far more memory.
_OVERLAP = {
  'gpu': ('xla_gpu_enable_latency_hiding_scheduler',),
  'tpu': (
    'xla_tpu_enable_async_collective_fusion',
    'xla_tpu_enable_async_collective_fusion_fuse_all_gather',
    'xla_tpu_enable_async_collective_fusion_multiple_steps',
    'xla_tpu_overlap_compute_collective_tc',
    'xla_enable_async_all_gather',
  ),
}
# MaxText's benchmarks/xla_flags_library.py reports that libtpu rejects collective
# fusion on v5p, which has these device kinds.
_WITHOUT_FUSION = ('TPU v5', 'TPU v5p')
# The folders in which steps keep XLA's autotuning results; the first one counts.
autotuning_folders: list[str] = []
_dispatch_locks: dict[jax.Device, threading.RLock] = {}
_newest_results: dict[jax.Device, jax.Array] = {}


def platform(mesh: Mesh | AbstractMesh) -> str:
  """Returns 'cpu', 'gpu' or 'tpu', or '' for a mesh without devices."""
  return mesh.devices.flat[0].platform if isinstance(mesh, Mesh) else ''


def device_kind(mesh: Mesh | AbstractMesh) -> str:
  """Returns JAX's name of the devices, or 'cpu' if a mesh of shapes names none."""
  device = mesh.abstract_mesh.abstract_device
  return 'cpu' if device is None else str(device.device_kind)


def programs_ahead(mesh: Mesh | AbstractMesh) -> int:
  """Returns how many programs should be queued while the host reads a result.

  CPUs abort if the collectives of two programs overlap, and gain nothing.
  """
  return 0 if platform(mesh) == 'cpu' else 2


def dispatching(
  mesh: Mesh | AbstractMesh,
) -> contextlib.AbstractContextManager[object]:
  """Returns the lock under which a thread dispatches a large program.

  An accelerator reserves a program's temporary memory while it is dispatched, so
  threads that share one could otherwise need that memory several times.
  """
  if not isinstance(mesh, Mesh) or platform(mesh) == 'cpu':
    return contextlib.nullcontext()
  return _dispatch_locks.setdefault(mesh.local_devices[0], threading.RLock())


def run_step[Result: tuple[PyTree, ...]](
  mesh: Mesh | AbstractMesh, step: Callable[[], Result], *, is_first: bool
) -> Result:
  """Dispatches a step, whose second result is its loss.

  A program's first execution loads its cuDNN graphs, which can crash the process while
  another thread's step uses cuDNN. On a GPU, that execution therefore runs alone.
  """
  with dispatching(mesh):
    if not isinstance(mesh, Mesh) or platform(mesh) != 'gpu':
      return step()
    device = mesh.local_devices[0]
    if is_first:
      jax.block_until_ready(_newest_results.get(device))
    result = step()
    _newest_results[device] = result[1]
    if is_first:
      jax.block_until_ready(result[1])
    return result


def has_bf16_units(mesh: Mesh | AbstractMesh) -> bool:
  """Returns whether the devices multiply matrices faster in bfloat16."""
  if platform(mesh) == 'gpu':
    # NVIDIA's GPUs have them from version 8.0 on. Other vendors use no number.
    capability = getattr(mesh.devices.flat[0], 'compute_capability', '')
    major = capability.partition('.')[0]
    return major.isdecimal() and int(major) >= 8
  return device_kind(mesh) not in ('cpu', 'Tesla T4')  # `plan` has no devices.


def step_options(mesh: Mesh | AbstractMesh) -> dict[str, str | bool]:
  """Returns the compiler options of a training step on this mesh.

  It leaves out those that the user has set, and those that this version of XLA
  does not have.
  """
  if platform(mesh) == 'cpu':
    return cpu_compiler_options()
  if not isinstance(mesh, Mesh):
    return {}
  wanted: dict[str, str | bool] = {}
  if mesh.size > 1:
    wanted |= dict.fromkeys(_OVERLAP.get(platform(mesh), ()), True)
  if mesh.devices.flat[0].device_kind in _WITHOUT_FUSION:
    wanted = {k: x for k, x in wanted.items() if 'collective_fusion' not in k}
  if platform(mesh) == 'gpu':
    # cuBLAS is as fast and compiles sooner, and Triton's tiling can abort the process.
    wanted['xla_gpu_enable_triton_gemm'] = False
  if platform(mesh) == 'gpu' and autotuning_folders:
    wanted['xla_gpu_per_fusion_autotune_cache_dir'] = autotuning_folders[0]
  given = os.environ.get('XLA_FLAGS', '') + os.environ.get(
    'LIBTPU_INIT_ARGS', ''
  )
  names = set(re.findall(r'xla_\w+', given))
  return {
    k: x for k, x in wanted.items() if k not in names and _accepts(mesh, k, x)
  }


@functools.cache
def _accepts(mesh: Mesh, option: str, value: str | bool) -> bool:
  whole = jax.NamedSharding(mesh, jax.P())
  argument = jax.ShapeDtypeStruct((), 'float32', sharding=whole)
  try:
    jax.jit(lambda x: x).lower(argument).compile({option: value})
  except (jax.errors.JaxRuntimeError, ValueError):
    return False
  return True


@functools.cache
def cpu_compiler_options() -> dict[str, str | bool]:
  """Returns the options that make XLA schedule a CPU program for memory.

  By default it keeps every gradient and every update alive at once, which
  doubles the temporary memory of a step.
  """
  options: dict[str, str | bool] = {
    'xla_cpu_scheduler_type': 'CPU_SCHEDULER_TYPE_MEMORY_OPTIMIZED'
  }
  try:
    jax.jit(lambda: 0).lower().compile(options)
  except (jax.errors.JaxRuntimeError, ValueError):
    return {}  # This version of XLA does not have the option.
  return options


@contextlib.contextmanager
def caching_small_programs() -> Iterator[None]:
  """Writes every program to JAX's compilation cache, if the user has one.

  By default JAX leaves out programs that compile within a second. An island has
  dozens of those, and every restart would compile them again. A threshold that
  the user has changed is respected.
  """
  is_default = getattr(jax.config, _THRESHOLD) == _DEFAULT_THRESHOLD_S
  if not is_default or _THRESHOLD.upper() in os.environ:
    yield
    return
  jax.config.update(_THRESHOLD, 0.0)
  try:
    yield
  finally:
    jax.config.update(_THRESHOLD, _DEFAULT_THRESHOLD_S)
