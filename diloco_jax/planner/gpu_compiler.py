"""XLA's GPU compiler, on a machine without that GPU."""

from collections.abc import Iterator
import contextlib
import importlib.util
import os
from unittest import mock

import jax
from jax.experimental import topologies as jax_topologies

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import accelerators
from diloco_jax.host import private_jax
from diloco_jax.models import attention
from diloco_jax.training import topologies

jax_cudnn = private_jax.cudnn_attention()
_ASSUMED_CUDNN = 91200  # Without the extra, only the kernel's choice needs it.
_COMPILE = jax.stages.Lowered.compile


def is_installed() -> bool:
  """Returns whether the extra `cuda` or `cuda12` is installed."""
  return any(map(importlib.util.find_spec, accelerators.CUDA_PLUGINS))


def _target(chip: topologies.Chip, gpu: topologies.Gpu) -> str:
  """Returns a GpuTargetConfigProto as text."""
  major, minor = gpu.capability
  features = 'ACCELERATED_FEATURES' if major >= 9 else 'NONE'
  cudnn = jax_cudnn.check_cudnn_version()
  dnn = cudnn // 10_000, cudnn // 100 % 100, cudnn % 100
  return f"""
    platform_name: "CUDA"
    device_description_str: "{chip.device_kind}"
    dnn_version_info {{ major: {dnn[0]} minor: {dnn[1]} patch: {dnn[2]} }}
    gpu_device_info {{
      name: "{chip.device_kind}"
      cuda_compute_capability {{
        major: {major} minor: {minor} feature_extension: {features}
      }}
      core_count: {gpu.cores} fpus_per_core: {gpu.fpus_per_core}
      clock_rate_ghz: {gpu.ghz} l2_cache_size: {gpu.l2_mib << 20}
      device_memory_size: {chip.memory_bytes}
      memory_bandwidth: {gpu.memory_gb_per_s * 10**9}
      shared_memory_per_core: {gpu.shared_kib << 10}
      shared_memory_per_block_optin: {gpu.block_shared_kib << 10}
      shared_memory_per_block: 49152
      threads_per_core_limit: {gpu.threads_per_core}
      threads_per_block_limit: 1024 threads_per_warp: 32
      registers_per_core_limit: 65536 registers_per_block_limit: 65536
      block_dim_limit_x: 2147483647
      block_dim_limit_y: 65535 block_dim_limit_z: 65535
      thread_dim_limit_x: 1024 thread_dim_limit_y: 1024 thread_dim_limit_z: 64
      driver_version: "13.0.0" runtime_version: "13.0.0"
      dnn_version: "{dnn[0]}.{dnn[1]}.{dnn[2]}"
    }}"""


def devices(name: str) -> list[jax.Device]:
  """Returns the GPUs of a topology, to compile for.

  Raises:
    UserError: The installed compiler cannot be used.
  """
  found = topologies.find(name)
  assert found.chip.gpu is not None
  if not accelerators.gpus():  # The plugin would look for a driver and fail.
    os.environ['JAX_PLATFORMS'] = 'cpu'
    jax.config.update('jax_platforms', 'cpu')
  try:
    jax.devices()  # This loads the plugin, and with it cuDNN.
    described = jax_topologies.get_topology_desc(
      platform='cuda',
      target_config=_target(found.chip, found.chip.gpu),
      topology=f'1x{found.hosts}x{found.chips // found.hosts}',
    )
  except RuntimeError as e:
    fix = 'reinstall the extra `cuda`, with the versions of constraints.txt'
    problem = Problem(f'the GPU compiler for {name}', str(e)[:300], '', fix)
    raise UserError([problem]) from e
  return list(described.devices)


def _compile_without_driver(
  lowered: jax.stages.Lowered, compiler_options: dict[str, object] | None = None
) -> jax.stages.Compiled:
  """Leaves cuDNN's attention kernels unbuilt, because that needs a driver."""
  options = dict(compiler_options or {})
  if '__cudnn$fmha' in lowered.as_text():
    options['xla_gpu_experimental_disable_binary_libraries'] = True
  return _COMPILE(lowered, options)


@contextlib.contextmanager
def as_if_on(name: str) -> Iterator[None]:
  """Answers for a topology's GPU where JAX would ask a local device."""
  gpu = topologies.find(name).chip.gpu if name else None
  if gpu is None:
    yield
    return

  def is_at_least(wanted: str) -> bool:
    return gpu.capability >= tuple(map(int, wanted.split('.')))

  answers: dict[str, object] = {'check_compute_capability': is_at_least}
  if not is_installed():
    answers['check_cudnn_version'] = lambda: _ASSUMED_CUDNN
  token = attention.assumed_generation.set(gpu.capability[0])
  try:
    with (
      mock.patch.multiple(jax_cudnn, **answers),  # type: ignore[call-overload]
      mock.patch.object(jax.stages.Lowered, 'compile', _compile_without_driver),
    ):
      yield
  finally:
    attention.assumed_generation.reset(token)
