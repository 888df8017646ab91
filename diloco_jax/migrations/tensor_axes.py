"""Describes tensors as Muon and the partition read them up to version 0.2.

The fragments and the optimizer states of such a run follow this description, so it must
never change. `algorithm.tensors.Tensor` explains the letters.
"""

from collections.abc import Mapping, Set
import re

Shape = tuple[int, ...]


def _is_flax_attention(module: str, shapes: Mapping[str, Shape]) -> bool:
  """Returns whether a module's kernels have a separate axis for the heads."""
  query = shapes.get(f'{module}query/kernel', ())
  out = shapes.get(f'{module}out/kernel', ())
  return len(query) >= 3 and query[-2:] == out[-3:-1]


def _last_axes(name: str, shapes: Mapping[str, Shape]) -> str:
  shape = shapes[name]
  if len(shape) < 2:
    return 'o' * len(shape)
  projection = re.fullmatch(r'(.*/|)(query|key|value|out)/kernel', name)
  if projection and _is_flax_attention(projection[1], shapes):
    return 'iio' if projection[2] == 'out' else 'ioo'
  if 'conv' in name.lower():
    return 'i' * min(3, len(shape) - 1) + 'o'
  is_square = len(shape) >= 4 and shape[-4] == shape[-3]
  return 'iiio' if name.endswith('kernel') and is_square else 'io'


def of(shapes: Mapping[str, Shape], layered: Set[str]) -> dict[str, str]:
  """Returns the axes of each tensor. In `layered`, the first one counts layers."""
  found = {}
  for name, shape in shapes.items():
    axes = _last_axes(name, shapes).rjust(len(shape), 'b')
    found[name] = f'l{axes[1:]}' if name in layered else axes
  return found
