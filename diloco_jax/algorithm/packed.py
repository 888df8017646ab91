"""Norms and weighted sums of quantized blocks, without decoding whole tensors.

The codes of a fragment are laid out as rows of one array, which is processed in
pieces of one shape. A few compiled programs then serve every tensor, and any
number of islands. The results do not depend on the number of cores.
"""

from collections.abc import Mapping, Sequence, Set
import functools
import math
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt

from diloco_jax.algorithm import compress
from diloco_jax.algorithm import quantize
from diloco_jax.algorithm.quantize import BLOCK

Codes = npt.NDArray[np.uint8]
Floats = npt.NDArray[np.float32]

PIECE_BLOCKS = 4096
GROUPS = (8, 2, 1)  # One call adds this many contributions.
_LANES = 16
# Pieces run side by side, so XLA should not divide each among its own threads.
_jit_serial = functools.partial(
  jax.jit,
  static_argnames='codec',
  compiler_options={
    'xla_cpu_multi_thread_eigen': False,
    'xla_disable_hlo_passes': 'cpu-parallel-task-assigner',
  },
)


class Segment(NamedTuple):
  """Consecutive values that have a norm of their own: a tensor, or a layer."""

  name: str
  values: range  # Within the flattened tensor.
  first_row: int

  @property
  def blocks(self) -> slice:
    """The tensor's blocks that hold these values."""
    return slice(
      self.values.start // BLOCK, math.ceil(self.values.stop / BLOCK)
    )

  @property
  def rows(self) -> slice:
    """Their place among the rows of the fragment."""
    count = self.blocks.stop - self.blocks.start
    return slice(self.first_row, self.first_row + count)

  def of(self, rows: Floats) -> Floats:
    """Returns a view of its values in the fragment's [rows, BLOCK] values."""
    begin = self.values.start % BLOCK
    return rows[self.rows].reshape(-1)[begin : begin + len(self.values)]


def segments(
  shapes: Mapping[str, quantize.Shape], stacked: Set[str]
) -> list[Segment]:
  """Divides a fragment. A block that two layers share gets a row for each."""
  found: list[Segment] = []
  for name in sorted(shapes):
    size = math.prod(shapes[name])
    each = math.prod(shapes[name][1:]) if name in stacked else size
    for begin in range(0, size, max(1, each)):
      row = found[-1].rows.stop if found else 0
      found.append(Segment(name, range(begin, begin + each), row))
  return found


def lay_out(
  encoded: compress.Encoded,
  parts: Sequence[Segment],
  codes: Codes,
  scales: Floats,
) -> None:
  """Copies a fragment's blocks to their rows, and zeroes all other codes."""
  bits = compress.BLOCKWISE[compress.codec_name(encoded.codec)].bits
  wide = codes.shape[1]
  numbers = {name: k for k, name in enumerate(encoded.names)}
  for part in parts:
    k = numbers[part.name]
    own_codes, own_scales = encoded.arrays[2 * k : 2 * k + 2]
    first = part.blocks.start * BLOCK
    size = min(part.blocks.stop * BLOCK, math.prod(encoded.shapes[k])) - first
    rows = codes[part.rows]
    quantize.fill_blocks(
      rows, own_codes[part.blocks.start * wide :], (size,), bits
    )
    scales[part.rows] = own_scales[part.blocks]
    if before := part.values.start - first:
      rows[0] &= ~_mask(before, bits)
    if part.values.stop < first + size:
      rows[-1] &= _mask(part.values.stop % BLOCK, bits)
  used = parts[-1].rows.stop if parts else 0
  codes[used:] = 0
  scales[used:] = 0


@functools.cache
def _mask(count: int, bits: int) -> Codes:
  """Returns the bits of a block that encode its first `count` values."""
  fields = (2**bits - 1) << np.arange(0, 8, bits)
  is_kept = (np.arange(BLOCK) < count).reshape(len(fields), -1)
  return np.asarray(fields @ is_kept, np.uint8)


def _levels(codes: jax.Array, codec: str) -> list[jax.Array]:
  """Returns the integers that the codes stand for, as several arrays."""
  bits, decode = compress.BLOCKWISE[codec]
  if not codec.startswith('int'):
    return list(
      jnp.unstack(decode(codes, jnp.ones(len(codes), jnp.float32)), axis=1)
    )
  words = codes.astype(jnp.int32)
  return [words << 32 - bits - k >> 32 - bits for k in range(0, 8, bits)]


@_jit_serial
def square_sums(codes: jax.Array, codec: str) -> jax.Array:
  """Returns the sum of the squared levels of each row.

  These are integers below 2**24, so they are exact in any order. Adding columns
  and then multiplying by ones is faster on a CPU than a reduction.
  """
  columns = jnp.split(codes, codes.shape[1] // _LANES, axis=1)
  total = sum(x * x for column in columns for x in _levels(column, codec))
  ones = jnp.ones(_LANES, jnp.float32)
  return jnp.dot(jnp.asarray(total, jnp.float32), ones, precision='highest')


@functools.partial(_jit_serial, donate_argnums=0)
def _added(
  total: jax.Array,
  is_first: jax.Array,
  codes: Sequence[jax.Array],
  factors: jax.Array,
  codec: str,
) -> jax.Array:
  total = jnp.where(is_first, 0, total)
  for own, factor in zip(codes, factors, strict=True):
    total += compress.BLOCKWISE[codec].decode(own, factor)
  return total


def weighted_sum(
  codes: Sequence[Codes], factors: Floats, codec: str, memory: jax.Array | None
) -> jax.Array:
  """Adds up one piece of several contributions, in their order.

  Args:
    codes: [rows, bytes] codes of each of M contributions.
    factors: [M, rows] products of a row's scale and its weight.
    codec: A key of `compress.BLOCKWISE`.
    memory: An earlier result, which is donated. Fresh pages cost more than the sum.

  Returns:
    Values that reshape to [rows, BLOCK].
  """
  rows, wide = codes[0].shape
  total = memory
  if total is None:
    total = jnp.zeros((rows, BLOCK // wide, wide), jnp.float32)
  done = 0
  for size in GROUPS:
    while len(codes) - done >= size:
      group = slice(done, done + size)
      total = _added(
        total, np.bool_(not done), codes[group], factors[group], codec
      )
      done += size
  return total
