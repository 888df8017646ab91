"""The accelerators of this machine, and which process of a run has which.

Looks at files and variables alone: who asks JAX for a device may have taken it
from the islands by that.
"""

from collections.abc import Iterable, Iterator
import contextlib
import importlib.util
import itertools
import math
import os
import pathlib
import re
import shutil
import subprocess
from typing import NamedTuple

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError

DEV = pathlib.Path('/dev')
CUDA_PLUGINS = ('jax_cuda13_plugin', 'jax_cuda12_plugin')
# JAX fails to start a GPU if both are set.
MEMORY_VARIABLES = ('XLA_PYTHON_CLIENT_MEM_FRACTION', 'XLA_CLIENT_MEM_FRACTION')
SHARED_MEMORY = 0.9  # of a GPU, for all islands on it together
CONTEXT_MIB = 1024  # What CUDA and its libraries take in each process.
PINNED_VARIABLE = 'XLA_PJRT_GPU_HOST_MEMORY_LIMIT_GB'
_PINNED_GIB = 64  # XLA's default limit for each GPU.
GPU, TPU = 'GPU', 'TPU'
CUDA_EXTRA = (
  '`cuda` (`cuda12` for a driver older than 580 or a compute capability below '
  '7.5, as on a V100)'
)
_GPU_NAME = re.compile(r'[0-9]+|(GPU|MIG)-.+')


def _uses(platform: str, packages: tuple[str, ...]) -> bool:
  """Whether JAX would take such devices, if they are there."""
  chosen = os.environ.get('JAX_PLATFORMS', '').replace('gpu', 'cuda')
  if chosen and platform not in chosen:
    return False
  return any(importlib.util.find_spec(x) is not None for x in packages)


def gpus(dev: pathlib.Path = DEV) -> tuple[str, ...]:
  """Those that JAX would use, as CUDA_VISIBLE_DEVICES names them."""
  if not _uses('cuda', CUDA_PLUGINS):
    return ()
  return _present(dev)


def _present(dev: pathlib.Path) -> tuple[str, ...]:
  given = os.environ.get('CUDA_VISIBLE_DEVICES')
  if given is not None:  # CUDA stops at the first entry that names no GPU.
    names = (x.strip() for x in given.split(','))
    return tuple(itertools.takewhile(_GPU_NAME.fullmatch, names))
  names = [x.name for x in dev.glob('nvidia*')]
  count = sum(re.fullmatch('nvidia[0-9]+', x) is not None for x in names)
  if not count and (dev / 'dxg').exists():  # WSL has it for GPUs of any maker.
    with contextlib.suppress(OSError, subprocess.SubprocessError):
      program = shutil.which('nvidia-smi') or '/usr/lib/wsl/lib/nvidia-smi'
      listed = subprocess.check_output([program, '-L'], text=True, timeout=30)
      count = len(re.findall('^GPU [0-9]+:', listed, re.M))
  # CUDA counts those that are there, whatever numbers their files have.
  return tuple(map(str, range(count)))


def _has_tpus(dev: pathlib.Path) -> bool:
  there = [*dev.glob('accel[0-9]*'), *dev.glob('vfio/[0-9]*')]
  return bool(there) and _uses('tpu', ('libtpu',))


def expected_platform(platforms: str, dev: pathlib.Path = DEV) -> str:
  """Returns GPU, TPU or '' for a process with this value of JAX_PLATFORMS."""
  first = platforms.partition(',')[0].strip()
  if first:
    return {'cuda': GPU, 'gpu': GPU, 'rocm': GPU, 'tpu': TPU}.get(first, '')
  return GPU if gpus(dev) else TPU if _has_tpus(dev) else ''


def users_fraction() -> float | None:
  """Returns the fraction of a GPU that the user gives each process, if any."""
  given = {k: x for k in MEMORY_VARIABLES if (x := os.environ.get(k))}
  if not given:
    return None
  try:
    (fraction,) = map(float, given.values())
  except ValueError:
    fraction = 0.0
  if not 0 < fraction < math.inf:
    got = ' and '.join(given.values())
    expected = 'one of these variables, set to a fraction such as 0.9'
    raise UserError([Problem(' and '.join(given), got, expected, '')])
  return fraction


def memory_fraction() -> float:
  """Returns the fraction of a GPU that this process takes. Raises UserError."""
  return users_fraction() or SHARED_MEMORY


def share(processes: int, gpus: int) -> float:
  """Returns the part of a GPU that each of these processes has."""
  return 1 / math.ceil(processes / gpus)


@contextlib.contextmanager
def least_memory() -> Iterator[None]:
  """Keeps a GPU backend that starts meanwhile from preallocating memory."""
  name = 'XLA_PYTHON_CLIENT_PREALLOCATE'
  with contextlib.ExitStack() as undoing:
    if name not in os.environ:
      os.environ[name] = 'false'
      undoing.callback(os.environ.pop, name)
    yield


@contextlib.contextmanager
def most_memory() -> Iterator[None]:
  """Makes a GPU backend that starts meanwhile take `memory_fraction`."""
  if users_fraction() is not None:
    yield
    return
  os.environ[MEMORY_VARIABLES[0]] = str(SHARED_MEMORY)
  try:
    yield
  finally:  # A child process would take it for the user's choice.
    del os.environ[MEMORY_VARIABLES[0]]


class Memory(NamedTuple):
  """The memory of a GPU, in MiB."""

  free: int
  total: int


def gpu_memory(gpu: str) -> Memory | None:
  """Returns None if the driver does not report it."""
  command = [
    'nvidia-smi',
    f'--id={gpu}',
    '--query-gpu=memory.free,memory.total',
    '--format=csv,noheader,nounits',
  ]
  with contextlib.suppress(OSError, ValueError, subprocess.SubprocessError):
    listed = subprocess.check_output(command, text=True, timeout=30)
    free, total = listed.split(',')
    return Memory(int(free), int(total))
  return None


def shared_fraction(share: float, memories: Iterable[Memory | None]) -> float:
  """Returns the fraction of its GPUs for a process with this share of what is free."""
  fraction = SHARED_MEMORY * min(1, share)
  for memory in filter(None, memories):
    own = share * memory.free
    fraction = min(fraction, max(own - CONTEXT_MIB, own / 2) / memory.total)
  return fraction


def memory_share(
  share: float, memories: Iterable[Memory | None] = ()
) -> dict[str, str]:
  """Returns the variable that gives a process its `shared_fraction`."""
  if (fraction := shared_fraction(share, memories)) >= SHARED_MEMORY:
    return {}
  return {MEMORY_VARIABLES[0]: f'{max(fraction, 0.001):.3f}'}


def pinned_bytes() -> float:
  """Returns the pinned host memory that a copy of one GPU's arrays may take.

  That is half of XLA's limit, because its pool grows in powers of two.
  """
  return float(os.environ.get(PINNED_VARIABLE, _PINNED_GIB)) * 2**30 / 2


def missing_extras(dev: pathlib.Path = DEV) -> Iterator[str]:
  """Yields a warning for accelerators that the installed JAX cannot use."""
  if os.environ.get('JAX_PLATFORMS') or expected_platform('', dev):
    return
  # VFIO also passes other devices through, so their maker has to be Google.
  makers = dev.parent.glob('sys/bus/pci/drivers/vfio-pci/*/vendor')
  has_tpus = any(dev.glob('accel[0-9]*')) or any(
    x.read_bytes().strip() == b'0x1ae0' for x in makers
  )
  if has_tpus or _present(dev):
    kind, extra = ('TPUs', '`tpu`') if has_tpus else ('NVIDIA GPUs', CUDA_EXTRA)
    yield (
      f'this machine has {kind}, but the run uses the CPU; install the '
      f'extra {extra}, or set JAX_PLATFORMS=cpu'
    )


def slice_hosts() -> int:
  """Returns the hosts of this TPU slice, or 0 if the environment does not say."""
  for name in 'TPU_PROCESS_BOUNDS', 'TPU_HOST_BOUNDS':
    if bounds := re.findall('[0-9]+', os.environ.get(name, '')):
      return math.prod(map(int, bounds))
  return len(re.findall('[^,]+', os.environ.get('TPU_WORKER_HOSTNAMES', '')))


def slice_advice() -> str:
  """Says how to train on a TPU slice that has several hosts."""
  return (
    'start `diloco-jax train` on every host, with --config.launch.runtime=one_program'
    f' --config.mesh.processes={slice_hosts() or "HOSTS"}; see docs/tpu_vm.md'
  )


def check_tpus(dev: pathlib.Path = DEV) -> None:
  """Raises UserError where there are TPUs: one process has all of a host's."""
  if not _has_tpus(dev):
    return
  expected = 'one_program or threads, on a machine with TPUs: one process has all of its chips'
  fix = 'add --config.launch.runtime=threads or one_program, or JAX_PLATFORMS=cpu before it'
  if slice_hosts() > 1:
    expected, fix = 'one_program, on a TPU slice', slice_advice()
  raise UserError([Problem('launch.runtime', 'processes', expected, fix)])


def job_environments(jobs: int) -> list[dict[str, str]]:
  """Returns the variables that give each of a sweep's jobs its part of the GPUs.

  The jobs divide the memory that is free, because a notebook may hold most of it.
  """
  if _has_tpus(DEV):
    expected = '1, because one process has all TPU chips of a host'
    raise UserError([Problem('jobs', str(jobs), expected, '')])
  if not (found := gpus()):
    return [{} for _ in range(jobs)]
  environments = []
  for own in (part(found, k, jobs) for k in range(jobs)):
    told = {'CUDA_VISIBLE_DEVICES': ','.join(own)}
    if users_fraction() is None:
      told |= memory_share(share(jobs, len(found)), map(gpu_memory, own))
    environments.append(told)
  return environments


def part[T](found: tuple[T, ...], index: int, count: int) -> tuple[T, ...]:
  """Of `count` equal parts; with too few for that, one that others have too."""
  each = len(found) // count
  if each == 0:
    return (found[index % len(found)],)
  return found[index * each : (index + 1) * each]
