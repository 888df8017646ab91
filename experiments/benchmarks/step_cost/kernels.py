"""The FLOPs and the memory traffic of one kernel."""

import math

from experiments.benchmarks.step_cost import hlo

_SLICES = ('slice', 'dynamic-slice', 'gather')
# These update their first operand in place, from the operand at this index.
_UPDATES = {'dynamic-update-slice': 1, 'scatter': 2}
_WORKSPACE_DTYPES = ('s8', 'u8')


def _parts(
  module: hlo.Module, kernel: hlo.Instruction
) -> list[hlo.Instruction]:
  """Returns the instructions within a fusion, or else the kernel itself."""
  if kernel.opcode != 'fusion':
    return [kernel]
  fused = module.called(kernel.callee())
  return [part for x in fused for part in _parts(module, x)]


def flops(module: hlo.Module, kernel: hlo.Instruction) -> dict[str, float]:
  """Returns the FLOPs of matrix products, by their dtype or as 'attention'."""
  found: dict[str, float] = {}
  for part in _parts(module, kernel):
    if part.opcode == 'dot' or 'cublas' in part.target:
      dtype = part.operands[0].results[0].dtype
      found[dtype] = found.get(dtype, 0) + _product_flops(part)
    elif 'fmha' in part.target:
      found['attention'] = found.get('attention', 0) + _attention_flops(part)
  return found


def uncounted(module: hlo.Module, kernel: hlo.Instruction) -> str:
  """Returns the name of a kernel's work whose FLOPs are unknown, or ''."""
  if kernel.opcode == 'custom-call' and not flops(module, kernel):
    return kernel.target
  if any(x.opcode == 'convolution' for x in _parts(module, kernel)):
    return 'convolution'
  return ''


def _product_flops(product: hlo.Instruction) -> int:
  """Returns 2 FLOPs for each term of each element of the result."""
  left = product.operands[0].results[0]
  # A dot has these axes as an attribute, and a cuBLAS call has them as JSON.
  axes = product.find(r'lhs_contracting_dim\w+"?[=:][{\[](.*?)[\]}]')
  terms = math.prod(left.shape[axis] for axis in hlo.integers(axes))
  return 2 * product.results[0].size * terms


def _attention_flops(call: hlo.Instruction) -> float:
  """Returns the FLOPs of cuDNN's fused attention.

  The forward kernel has two products of equal cost. The backward kernel has
  four, and computes the scores again. A causal mask halves each of them, and
  the savings of other masks are ignored.
  """
  queries = call.operands[0].results[0]
  scores = call.find(r'intermediate_tensor_shape.*?"dimensions": ?\[(.*?)\]')
  key_count = hlo.integers(scores)[-1]
  share = 0.5 if 'CAUSAL' in call.text else 1
  products = 5 if 'Backward' in call.target else 2
  return 2 * queries.size * key_count * share * products


def memory_bytes(module: hlo.Module, kernel: hlo.Instruction) -> float:
  """Returns the bytes that a kernel reads from memory and writes to it."""
  if kernel.opcode == 'fusion':
    fused = module.called(kernel.callee())
    read = sum(_read_bytes(x) for x in fused if x.opcode == 'parameter')
    written = sum(_written_bytes(x) for x in fused if x.is_root)
    return read + written
  if kernel.opcode in _SLICES or kernel.opcode in _UPDATES:
    return 2 * _written_bytes(kernel)
  results = kernel.results
  if kernel.opcode == 'custom-call':
    results = [x for x in results if x.dtype not in _WORKSPACE_DTYPES]
  elif kernel.opcode == 'copy-start':  # Its tuple also holds the operand.
    results = results[:1]
  read = sum(x.bytes for x in kernel.operands)
  return read + sum(x.bytes for x in results)


def _read_bytes(value: hlo.Instruction) -> float:
  """Returns how much of a value the instructions of its fusion read."""
  total = value.bytes if value.is_root else 0
  for user in value.users:
    is_first_operand = user.operands[0] is value
    if user.opcode in ('bitcast', 'convert'):
      total += _read_bytes(user) * value.bytes / (user.bytes or 1)
    elif user.opcode in _SLICES and is_first_operand:
      total += user.bytes
    elif not (user.opcode in _UPDATES and is_first_operand):
      total += value.bytes
  return min(total, value.bytes)


def _written_bytes(result: hlo.Instruction) -> float:
  if result.opcode in ('tuple', 'bitcast'):
    return sum(_written_bytes(x) for x in result.operands)
  if result.opcode in _UPDATES:
    return result.operands[_UPDATES[result.opcode]].bytes
  return result.bytes
