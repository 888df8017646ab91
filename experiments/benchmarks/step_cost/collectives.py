"""The bytes that one device sends in a collective."""

import math
import re

from experiments.benchmarks.step_cost import hlo

KINDS = (
  'all-gather',
  'all-reduce',
  'reduce-scatter',
  'all-to-all',
  'collective-permute',
)


def group_size(module: hlo.Module, collective: hlo.Instruction) -> int:
  """Returns the number of devices that exchange data with each other."""
  if first_group := collective.find(r'replica_groups=\{\{(.*?)\}'):
    return len(hlo.integers(first_group))
  if size := collective.find(r'replica_groups=\[\d+,(\d+)\]'):
    return int(size)
  mesh = re.search(r'replica_groups=mesh\[(.*?)\].*?\{(.*?)\}', collective.text)
  if mesh:
    sizes = dict(re.findall(r"'(\w+)'=(\d+)", mesh[1]))
    # A part of an axis is written as 'name':(preceding size)size.
    axes = re.findall(r"'(\w+)'(?::\(\d+\)(\d+))?", mesh[2])
    return math.prod(int(part or sizes[name]) for name, part in axes)
  return module.devices


def sent_bytes(kind: str, operand: hlo.Array, devices: int) -> float:
  """Returns what each device of a group sends, with the ring algorithms."""
  others = devices - 1
  factors = {
    'all-gather': others,
    'all-reduce': 2 * others / devices,
    'reduce-scatter': others / devices,
    'all-to-all': others / devices,
    'collective-permute': 1,
  }
  return operand.bytes * factors[kind]
