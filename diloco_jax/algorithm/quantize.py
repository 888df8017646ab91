"""Few bits a value: blocks of a tensor that share one scale.

Every function works on whole tensors of any rank, in jit, with static shapes.
A block with a value that is no number decodes to no numbers, so that the
merge guard sees it.
"""

from collections.abc import Callable, Sequence
import functools
import math

import jax
from jax import lax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt

BLOCK = 256  # values of a tensor, in C order, that share a scale
# A hair less than 1, so that the largest value never overflows on its way
# back. What it moves is far below the rounding.
BELOW_ONE = 1 - 2**-22
E3M0_CODES = 7  # magnitudes other than 0: 1, 2, 4, ... 64 times the scale
EXPONENT_BIAS = 127  # of f32
ROUNDING = 1.5 * 2**23  # f32 of this size are whole numbers
MANTISSA_BITS = 23  # of f32

Shape = tuple[int, ...]


def spec(shape: Shape, bits: int) -> tuple[tuple[Shape, np.dtype], ...]:
  """Packed values and scales of a tensor: their shapes and dtypes."""
  size = math.prod(shape)
  per_byte = 8 // bits
  whole, rest = divmod(size, BLOCK)
  packed = whole * (BLOCK // per_byte) + math.ceil(rest / per_byte)
  return (
    ((packed,), np.dtype(np.uint8)),
    ((math.ceil(size / BLOCK),), np.dtype(np.float32)),
  )


@functools.partial(jax.jit, static_argnames='bits')
def encode_int(x: jax.Array, bits: int) -> tuple[jax.Array, ...]:
  """Blockwise absmax: q = round(x / s), s = max|x| / (2^(bits-1) - 1).

  Args:
    x: a tensor of any shape.
    bits: 8, 4 or 2, for 255, 15 or 3 levels.

  Returns:
    [bytes] uint8 and [blocks] f32: q, packed, and s; see `spec`.
  """
  top = 2 ** (bits - 1) - 1

  def quantized(scaled: jax.Array) -> jax.Array:
    # At this size f32 has no fraction: the last bits are those of the nearest
    # whole number, in two's complement.
    return lax.bitcast_convert_type(scaled + ROUNDING, jnp.int32)

  return _encode(x, bits, top, quantized)


@functools.partial(jax.jit, static_argnames=('shape', 'bits'))
def decode_int(
  arrays: Sequence[jax.Array], shape: Shape, bits: int
) -> jax.Array:
  """The inverse of `encode_int`; every value within s / 2 of what it was."""
  blocks = functools.partial(decode_int_blocks, bits=bits)
  return _decode(arrays, shape, bits, blocks)


@functools.partial(jax.jit, static_argnames='bits')
def round_int(x: jax.Array, bits: int) -> jax.Array:
  """Returns what `decode_int` makes of `encode_int`, without packing any bytes."""
  x = jnp.asarray(x, jnp.float32)
  if x.ndim and x.size and x.shape[-1] % BLOCK == 0:
    # A sharded tensor would be gathered if its axes were merged.
    blocks = x.reshape(*x.shape[:-1], -1, BLOCK)
  else:
    blocks = jnp.pad(x.reshape(-1), (0, -x.size % BLOCK)).reshape(-1, BLOCK)
  scale, inverse = _scales(blocks, 2 ** (bits - 1) - 1)
  blocks = jnp.round(blocks * inverse[..., None]) * scale[..., None]
  if blocks.size != x.size:
    blocks = blocks.reshape(-1)[: x.size]
  return blocks.reshape(x.shape)


def decode_int_blocks(
  packed: jax.Array, scales: jax.Array, bits: int
) -> jax.Array:
  """Decodes [blocks, bytes] codes to [blocks, values per byte, bytes] f32."""
  sign = 1 << (bits - 1)
  values = (_unpacked(packed, bits) ^ sign) - sign
  return values.astype(jnp.float32) * scales[:, None, None]


@jax.jit
def encode_e3m0(x: jax.Array) -> tuple[jax.Array, ...]:
  """Four bits: a sign and one of 0, s, 2 s, 4 s, ... 64 s = max|x|.

  Reference: Streaming DiLoCo (arXiv 2501.18512), section on quantized outer
  gradients.
  """

  def quantized(scaled: jax.Array) -> jax.Array:
    size = jnp.abs(scaled)  # at most 64
    # The nearest power of two: halfway between 2^k and 2^(k+1) is 1.5 * 2^k,
    # whose exponent is k + 1 after a division by 0.75.
    bits = lax.bitcast_convert_type(size / 0.75, jnp.int32)
    code = (bits >> MANTISSA_BITS) - EXPONENT_BIAS + 1
    code = jnp.where(size < 0.5, 0, jnp.clip(code, 1, E3M0_CODES))
    sign = jnp.where(scaled < 0, 8, 0)
    return code | sign

  return _encode(x, 4, 2 ** (E3M0_CODES - 1), quantized)


@functools.partial(jax.jit, static_argnames='shape')
def decode_e3m0(arrays: Sequence[jax.Array], shape: Shape) -> jax.Array:
  """The inverse of `encode_e3m0`; off by a third of a value, or half s."""
  return _decode(arrays, shape, 4, decode_e3m0_blocks)


def decode_e3m0_blocks(packed: jax.Array, scales: jax.Array) -> jax.Array:
  """Decodes [blocks, bytes] codes to [blocks, 2, bytes] f32."""
  code = _unpacked(packed, 4)
  power = code & 7
  bits = (power - 1 + EXPONENT_BIAS) << MANTISSA_BITS
  size = lax.bitcast_convert_type(bits, jnp.float32)
  size = jnp.where(power > 0, size, 0.0)
  return jnp.where(code & 8, -size, size) * scales[:, None, None]


def fill_blocks(
  blocks: npt.NDArray[np.uint8],
  packed: npt.NDArray[np.uint8],
  shape: Shape,
  bits: int,
) -> None:
  """Copies a tensor's codes into [blocks, bytes], padding its last block."""
  whole, rest = divmod(math.prod(shape), BLOCK)
  wide = blocks.shape[1]
  blocks[:whole] = packed[: whole * wide].reshape(whole, wide)
  if rest:  # Where a value lies in its byte depends on the block's length.
    shifts = np.arange(0, 8, bits, dtype=np.uint8)[:, None]
    codes = np.zeros(BLOCK, np.uint8)
    codes[:rest] = (packed[whole * wide :] >> shifts).reshape(-1)[:rest]
    codes &= 2**bits - 1
    blocks[whole] = (codes.reshape(-1, wide) << shifts).sum(axis=0)


def _unpacked(packed: jax.Array, bits: int) -> jax.Array:
  shifts = np.arange(0, 8, bits, dtype=np.int32)[None, :, None]
  codes = packed[:, None, :].astype(jnp.int32)
  return jnp.bitwise_and(codes >> shifts, 2**bits - 1)


def _pieces(size: int) -> tuple[tuple[int, int], ...]:
  """(blocks, values in each): the whole blocks, and a shorter last one."""
  whole, rest = divmod(size, BLOCK)
  pieces = ((whole, BLOCK), (1, rest))
  return tuple((count, width) for count, width in pieces if count * width)


def _largest(block: jax.Array) -> jax.Array:
  """max|x| of each row; NaN where the row has one."""
  # On CPUs the maximum of a large array passes over NaN. A sum of squares is
  # NaN exactly where a value is, and costs less than a test of each.
  spoilt = jnp.isnan(jnp.sum(block * block, axis=-1))
  return jnp.where(spoilt, jnp.nan, jnp.max(jnp.abs(block), axis=-1))


def _scales(block: jax.Array, top: int) -> tuple[jax.Array, jax.Array]:
  """Returns the scale of each row and its inverse, which are both 0 for zeros."""
  # Without the barrier XLA looks for the largest anew for every value.
  largest = lax.optimization_barrier(_largest(block))
  scale = largest * (BELOW_ONE / top)
  # Below the normal numbers f32 may be flushed to zero: such a block is.
  scale = jnp.where(scale < jnp.finfo(jnp.float32).tiny, 0.0, scale)
  return scale, jnp.where(scale > 0, 1.0 / scale, 0.0)


def _encode(
  x: jax.Array,
  bits: int,
  top: int,
  quantized: Callable[[jax.Array], jax.Array],
) -> tuple[jax.Array, jax.Array]:
  flat = jnp.asarray(x, jnp.float32).reshape(-1)
  per_byte = 8 // bits
  packed = [jnp.zeros(0, jnp.uint8)]
  scales = [jnp.zeros(0, jnp.float32)]
  begin = 0
  for count, width in _pieces(flat.size):
    block = flat[begin : begin + count * width].reshape(count, width)
    begin += count * width
    scale, inverse = _scales(block, top)
    inverse = inverse[:, None]
    block = jnp.pad(block, ((0, 0), (0, -width % per_byte)))
    # The first value of a byte comes from the block's first part, the second
    # from its second: whole vectors are shifted and joined, not neighbours.
    codes = [
      (quantized(part * inverse) & (2**bits - 1)) << (k * bits)
      for k, part in enumerate(jnp.split(block, per_byte, axis=1))
    ]
    packed.append(sum(codes[1:], codes[0]).astype(jnp.uint8).reshape(-1))
    scales.append(scale)
  return _joined(packed), _joined(scales)


def _joined(parts: list[jax.Array]) -> jax.Array:
  """One piece, which is the rule, is not copied."""
  parts = [x for x in parts if x.size] or parts[:1]
  return parts[0] if len(parts) == 1 else jnp.concatenate(parts)


def _decode(
  arrays: Sequence[jax.Array],
  shape: Shape,
  bits: int,
  blocks: Callable[[jax.Array, jax.Array], jax.Array],
) -> jax.Array:
  packed, scales = arrays
  per_byte = 8 // bits
  parts = [jnp.zeros(0, jnp.float32)]
  byte, block = 0, 0
  for count, width in _pieces(math.prod(shape)):
    wide = math.ceil(width / per_byte)
    codes = packed[byte : byte + count * wide].reshape(count, wide)
    byte += count * wide
    values = blocks(codes, scales[block : block + count])
    block += count
    parts.append(values.reshape(count, -1)[:, :width].reshape(-1))
  return _joined(parts).reshape(shape)
