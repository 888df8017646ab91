"""The TPU slices and GPUs that an island can be planned for; imports no jax."""

from collections.abc import Collection, Iterator
import math
import re
from typing import NamedTuple


class Gpu(NamedTuple):
  """What XLA's compiler needs to know about a GPU."""

  capability: tuple[int, int]
  cores: int
  fpus_per_core: int
  threads_per_core: int
  shared_kib: int  # Of a core.
  block_shared_kib: int  # The most that one block of threads may use.
  l2_mib: int
  ghz: float
  memory_gb_per_s: int


class Chip(NamedTuple):
  """One kind of TPU chip or GPU, from its public data sheet."""

  memory_bytes: int
  flops_per_s: float  # bf16 matrix products, at most
  sizes: tuple[str, ...]  # of slices: chips along each dimension
  device_kind: str = ''  # as JAX names it
  gpu: Gpu | None = None


_GIB = 1 << 30
_FLAT = (
  '1x1', '2x2', '2x4', '4x4', '4x8', '8x8', '8x16', '16x16',
)  # fmt: skip
_SOLID = (
  '2x2x1', '2x2x2', '2x2x4', '2x4x4', '4x4x4', '4x4x8', '4x8x8', '8x8x8',
  '8x8x16', '8x16x16',
)  # fmt: skip

CHIPS = {
  'v4': Chip(32 * _GIB, 275e12, _SOLID, 'TPU v4'),
  'v5e': Chip(16 * _GIB, 197e12, _FLAT, 'TPU v5 lite'),
  'v5p': Chip(95 * _GIB, 459e12, _SOLID, 'TPU v5'),
  'v6e': Chip(32 * _GIB, 918e12, _FLAT, 'TPU v6 lite'),
}
ONE_HOST = ('v5e', 'v6e')  # there up to eight chips are one machine's
_TWO_CORES = ('v4', 'v5p')  # The other chips have one TensorCore.
NAMES = tuple(f'{kind}:{size}' for kind, x in CHIPS.items() for size in x.sizes)

_A100 = Gpu((8, 0), 108, 64, 2048, 164, 163, 40, 1.41, 1555)
_ADA = Gpu((8, 9), 58, 128, 1536, 100, 99, 48, 2.04, 300)
_AMPERE = Gpu((8, 6), 84, 128, 1536, 100, 99, 6, 1.74, 696)
# The T4 has no bfloat16 units, so its peak is that of float32.
GPUS = {
  'h100': Chip(84_942_979_072, 989.5e12, (), 'NVIDIA H100 80GB HBM3',
               Gpu((9, 0), 132, 128, 2048, 228, 227, 50, 1.98, 3352)),
  'h200': Chip(151_397_597_184, 989.5e12, (), 'NVIDIA H200',
               Gpu((9, 0), 132, 128, 2048, 228, 227, 60, 1.98, 4800)),
  'a100': Chip(42_298_834_944, 312e12, (), 'NVIDIA A100-SXM4-40GB', _A100),
  'a100-80gb': Chip(79 * _GIB, 312e12, (), 'NVIDIA A100-SXM4-80GB',
                    _A100._replace(memory_gb_per_s=2039)),
  'h100-pcie': Chip(79 * _GIB, 756.5e12, (), 'NVIDIA H100 PCIe',
                    Gpu((9, 0), 114, 128, 2048, 228, 227, 50, 1.76, 2039)),
  'b200': Chip(178 * _GIB, 2250e12, (), 'NVIDIA B200',
               Gpu((10, 0), 148, 128, 2048, 228, 227, 126, 1.97, 7700)),
  'a10': Chip(22 * _GIB, 125e12, (), 'NVIDIA A10', _AMPERE._replace(cores=72)),
  'a40': Chip(44 * _GIB, 149.7e12, (), 'NVIDIA A40', _AMPERE),
  'a6000': Chip(47 * _GIB, 154.8e12, (), 'NVIDIA RTX A6000', _AMPERE),
  'l4': Chip(22 * _GIB, 121e12, (), 'NVIDIA L4', _ADA),
  'l40s': Chip(44 * _GIB, 362.05e12, (), 'NVIDIA L40S',
               _ADA._replace(cores=142, memory_gb_per_s=864)),
  'rtx3090': Chip(23 * _GIB, 71e12, (), 'NVIDIA GeForce RTX 3090',
                  _AMPERE._replace(cores=82, memory_gb_per_s=936)),
  'rtx4090': Chip(23 * _GIB, 165.2e12, (), 'NVIDIA GeForce RTX 4090',
                  _ADA._replace(cores=128, memory_gb_per_s=1008)),
  'rtx5090': Chip(31 * _GIB, 209.5e12, (), 'NVIDIA GeForce RTX 5090',
                  Gpu((12, 0), 170, 128, 1536, 100, 99, 96, 2.41, 1792)),
  't4': Chip(14_900 << 20, 8.1e12, (), 'Tesla T4',
             Gpu((7, 5), 40, 64, 1024, 64, 64, 4, 1.59, 320)),
}  # fmt: skip
GPUS_PER_HOST = 8  # Unless the name says otherwise, as in h100:4x2.


def _gpu(kind: str) -> Chip | None:
  """Returns one of GPUS, or a GPU like an A100 with a given memory and peak."""
  match = re.fullmatch(r'([1-9][0-9]{0,3})gb-([1-9][0-9]{0,4})tflops', kind)
  if match is None:
    return GPUS.get(kind)
  # Error correction and the driver leave 44 GiB of a GPU that is sold with 48 GB.
  return Chip(
    int(match[1]) * _GIB * 11 // 12, int(match[2]) * 1e12, (), kind, _A100
  )


def _gpu_hosts(name: str) -> int:
  """Returns the hosts of KIND:GPUS or KIND:HOSTSxGPUS; 0 for any other name."""
  match = re.fullmatch(r'(.+):(?:([1-9][0-9]{0,2})x)?([1-9][0-9]{0,2})', name)
  if match is None or _gpu(match[1]) is None:
    return 0
  gpus = int(match[3])
  if match[2] or gpus <= GPUS_PER_HOST:
    return int(match[2] or 1) if gpus <= 2 * GPUS_PER_HOST else 0
  return 0 if gpus % GPUS_PER_HOST else gpus // GPUS_PER_HOST


class Allowed(Collection[str]):
  """The values of `mesh.topology`. It lists only examples of other forms."""

  _GPUS = (*(f'{x}:1' for x in GPUS), '48gb-362tflops:1', 'h100:8', 'h100:2x4')
  _LISTED = ('', *_GPUS, 'v6e-8', *NAMES)

  def __contains__(self, name: object) -> bool:
    return name == '' or bool(tpu(str(name)) or _gpu_hosts(str(name)))

  def __iter__(self) -> Iterator[str]:
    return iter(self._LISTED)

  def __len__(self) -> int:
    return len(self._LISTED)


def tpu(name: str) -> str:
  """Returns which of `NAMES` a name such as v6e-8 stands for, or '' if none."""
  if name in NAMES:
    return name
  wanted = name.replace('v5e-', 'v5litepod-')
  return next((x for x in NAMES if accelerator_type(x) == wanted), '')


def accelerator_type(name: str) -> str:
  """Returns Google's name for one of `NAMES`, whose number counts TensorCores."""
  kind = name.partition(':')[0]
  cores = _chips(name) * (2 if kind in _TWO_CORES else 1)
  return f'{kind.replace("v5e", "v5litepod")}-{cores}'


def _chips(name: str) -> int:
  return math.prod(map(int, name.partition(':')[2].split('x')))


class Topology(NamedTuple):
  """The chips of one island."""

  name: str
  chip: Chip
  chips: int

  @property
  def hosts(self) -> int:
    """Machines that have them: four chips each, eight where that is all."""
    if self.chip.gpu is not None:
      return _gpu_hosts(self.name)
    if self.chips <= 8 and self.name.partition(':')[0] in ONE_HOST:
      return 1
    return max(1, self.chips // 4)


def find(name: str) -> Topology:
  """A value of `mesh.topology`, taken apart."""
  name = tpu(name) or name
  kind = name.partition(':')[0]
  return Topology(name, _gpu(kind) or CHIPS[kind], _chips(name))
