"""What a compiled program costs one device, and the ceiling on its MFU.

Unlike XLA's own cost analysis, this multiplies by the trip counts of loops.

A kernel takes the longer of two times: its FLOPs at the chip's peak, and its
operands and results at the memory's peak. A collective takes the time of the
bytes that a ring sends at the link's peak. Kernels and collectives run on two
streams in the compiled order. Launches, latency, caches and autotuning are
ignored, so the ceiling compares programs and is not a measurement.
"""

import re
from typing import NamedTuple

from experiments.benchmarks.step_cost import collectives
from experiments.benchmarks.step_cost import hlo
from experiments.benchmarks.step_cost import kernels

Costs = dict[str, dict[str, float]]  # The keys are a quantity and a label.
_Tally = dict[tuple[str, str], float]  # The same, with both keys in a tuple.

_KERNEL_SECONDS = ('seconds', 'kernels')
_LINK_SECONDS = ('seconds', 'links')
_SCHEDULE_SECONDS = ('seconds', 'schedule')
_FREE_OPCODES = (
  'parameter',
  'constant',
  'tuple',
  'get-tuple-element',
  'bitcast',
  'opt-barrier',
  'after-all',
  'partition-id',
  'replica-id',
  'add-dependency',
)


class Chip(NamedTuple):
  """The peak rates of a chip, from its data sheet."""

  bf16_flops_per_s: float
  # JAX's default precision is TF32 on a GPU and bfloat16 on a TPU.
  f32_flops_per_s: float
  memory_bytes_per_s: float
  link_bytes_per_s: float  # In one direction, over all links.

  def flops_per_s(self, dtype: str) -> float:
    return self.f32_flops_per_s if dtype == 'f32' else self.bf16_flops_per_s


CHIPS = {
  'h100': Chip(989.5e12, 494.7e12, 3352e9, 450e9),
  'a100': Chip(312e12, 156e12, 1555e9, 300e9),
  'l4': Chip(121e12, 60e12, 300e9, 32e9),
  'v5e': Chip(197e12, 197e12, 819e9, 200e9),
}


def analyze(text: str, chip: Chip) -> Costs:
  """Returns what one run of a program costs one device.

  Args:
    text: The HLO of a compiled program.
    chip: The rates from which the seconds are derived.

  Returns:
    The values by quantity and label, with the largest first. A quantity that
    does not occur is left out.

      flops       The FLOPs of matrix products, by dtype or as 'attention'.
      memory      The bytes read and written by 'matmuls' and 'other' kernels.
      sent        The bytes sent, by collective and dtype.
      sent by     The same, by collective, shape and size of the group.
      seconds     The modelled time of 'matmuls' at the peak FLOPs, of all
                  'kernels', of the 'links' and of the whole 'schedule'.
      seconds by  The modelled time of the kernels, by name and source.
      count       The 'kernels', 'collectives' and 'host waits', and the
                  kernels with unknown FLOPs as 'without FLOPs: NAME'.

    A conditional, or a loop without a trip count, is one host wait. Its slowest
    branch, or one iteration, is listed apart as 'if due: QUANTITY'. The prefix
    is repeated for each level of nesting.

  Raises:
    UserError: The text is not the HLO of a compiled program.
  """
  tally = _Model(hlo.parse(text), chip).computation(hlo.ENTRY)
  largest_first = sorted(tally.items(), key=lambda x: x[1], reverse=True)
  costs: Costs = {}
  for (quantity, label), value in largest_first:
    costs.setdefault(quantity, {})[label] = value
  return costs


def total(costs: Costs, quantity: str) -> float:
  """Returns the sum of a quantity over its labels, or 0 if it is absent."""
  return sum(costs.get(quantity, {}).values())


def ceiling(costs: Costs, model_flops: float, chip: Chip) -> float:
  """Returns the MFU that the compiled schedule would have at the peak rates."""
  return model_flops / chip.bf16_flops_per_s / costs['seconds']['schedule']


def _add(tally: _Tally, key: tuple[str, str], value: float) -> None:
  tally[key] = tally.get(key, 0) + value


class _Streams:
  """The times at which the kernels and the collectives so far have ended."""

  def __init__(self) -> None:
    self._kernels_end_s = 0.0
    self._links_end_s = 0.0
    self._collective_ends_s: dict[hlo.Instruction, float] = {}

  @property
  def end_s(self) -> float:
    return max(self._kernels_end_s, self._links_end_s)

  def compute(self, seconds: float) -> None:
    self._kernels_end_s += seconds

  def communicate(self, collective: hlo.Instruction, seconds: float) -> None:
    self._links_end_s = self.end_s + seconds
    self._collective_ends_s[collective] = self._links_end_s
    is_start = collective.opcode.endswith('-start')
    if not is_start or '"is_sync":true' in collective.text:
      self.wait_for(collective)

  def wait_for(self, start: hlo.Instruction) -> None:
    end_s = self._collective_ends_s.get(start, 0)
    self._kernels_end_s = max(self._kernels_end_s, end_s)


class _Model:
  """The costs of one module's computations on one chip."""

  def __init__(self, module: hlo.Module, chip: Chip) -> None:
    self._module = module
    self._chip = chip
    self._tallies: dict[str, _Tally] = {}

  def computation(self, name: str) -> _Tally:
    """Returns the cost of running a computation once."""
    if name not in self._tallies:
      self._tallies[name] = self._schedule(self._module.called(name))
    return dict(self._tallies[name])

  def _schedule(self, instructions: list[hlo.Instruction]) -> _Tally:
    tally: _Tally = {}
    streams = _Streams()
    for instruction in instructions:
      is_allocation = instruction.target == 'AllocateBuffer'
      if is_allocation or instruction.opcode in _FREE_OPCODES:
        continue
      if instruction.opcode.endswith('-done'):
        streams.wait_for(instruction.operands[0])
        continue
      own = self._instruction(instruction)
      link_s = own.get(_LINK_SECONDS, 0)
      kernel_s = own.get(_KERNEL_SECONDS, 0)
      seconds = own.pop(_SCHEDULE_SECONDS, link_s + kernel_s)
      if link_s and not kernel_s:
        streams.communicate(instruction, seconds)
      else:
        streams.compute(seconds)
      for key, value in own.items():
        _add(tally, key, value)
    tally[_SCHEDULE_SECONDS] = streams.end_s
    return tally

  def _instruction(self, instruction: hlo.Instruction) -> _Tally:
    opcode = instruction.opcode
    if opcode == 'while':
      return self._loop(instruction)
    if opcode == 'conditional':
      return self._if_due(_branches(instruction))
    if opcode in ('call', 'async-start'):
      callee = instruction.callee() or instruction.callee('to_apply')
      return self.computation(callee)
    if opcode.removesuffix('-start') in collectives.KINDS:
      return self._collective(instruction)
    return self._kernel(instruction)

  def _loop(self, loop: hlo.Instruction) -> _Tally:
    body = loop.callee('body')
    trips = loop.find(r'known_trip_count":\{"n":"(\d+)')
    if not trips:
      return self._if_due([body])
    once = self.computation(body)
    return {key: value * int(trips) for key, value in once.items()}

  def _if_due(self, names: list[str]) -> _Tally:
    """Lists the slowest of the computations apart from the certain costs."""
    candidates = [self.computation(name) for name in names]
    slowest = max(candidates, key=lambda x: x[_SCHEDULE_SECONDS])
    tally = {
      (f'if due: {quantity}', label): value
      for (quantity, label), value in slowest.items()
    }
    tally['count', 'host waits'] = 1  # A GPU's host waits for the condition.
    return tally

  def _collective(self, collective: hlo.Instruction) -> _Tally:
    kind = collective.opcode.removesuffix('-start')
    devices = collectives.group_size(self._module, collective)
    tally: _Tally = {('count', 'collectives'): 1}
    for operand in collective.operands:
      for array in operand.results:
        sent = collectives.sent_bytes(kind, array, devices)
        _add(tally, ('sent', f'{kind} {array.dtype}'), sent)
        _add(tally, ('sent by', f'{kind} of {array} among {devices}'), sent)
        _add(tally, _LINK_SECONDS, sent / self._chip.link_bytes_per_s)
    return tally

  def _kernel(self, kernel: hlo.Instruction) -> _Tally:
    flops = kernels.flops(self._module, kernel)
    moved = kernels.memory_bytes(self._module, kernel)
    matmul_s = sum(
      count / self._chip.flops_per_s(dtype) for dtype, count in flops.items()
    )
    seconds = max(matmul_s, moved / self._chip.memory_bytes_per_s)
    tally = {('flops', dtype): count for dtype, count in flops.items()}
    tally['memory', 'matmuls' if flops else 'other'] = moved
    tally['seconds', 'matmuls'] = matmul_s
    tally[_KERNEL_SECONDS] = seconds
    tally['seconds by', _label(kernel)] = seconds
    tally['count', 'kernels'] = 1
    if name := kernels.uncounted(self._module, kernel):
      tally['count', f'without FLOPs: {name}'] = 1
    return tally


def _branches(conditional: hlo.Instruction) -> list[str]:
  if listed := conditional.find(r'branch_computations=\{(.*?)\}'):
    return re.findall(r'[\w.-]+', listed)
  return [
    conditional.callee('true_computation'),
    conditional.callee('false_computation'),
  ]


def _label(kernel: hlo.Instruction) -> str:
  """Returns a description that the copies of a kernel have in common."""
  name = re.sub(r'[._][0-9.]+', '', kernel.name)
  result = kernel.results[0] if kernel.results else '()'
  source = kernel.find(r'op_name="(.*?)"')
  return f'{name} {result} {source[-60:]}'
