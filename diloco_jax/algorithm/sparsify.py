"""SparseLoCo's compression: the largest values of each block, in a few bits.

The positions of a block are sorted and stored in the Elias-Fano code, which has
a fixed size of at most 2 + log2(block / kept) bits per position.

Reference: SparseLoCo (arXiv 2508.15706).
"""

from collections.abc import Sequence
import functools
import math
from typing import NamedTuple

import jax
from jax import lax
import jax.numpy as jnp
import numpy as np

from diloco_jax.algorithm.quantize import Shape

SIDE = 64
BLOCK = SIDE * SIDE
_SIGMAS = 6  # The bins together span this many standard deviations.


class _Blocks(NamedTuple):
  """How a tensor is divided, as a matrix whose columns are its last axis."""

  rows: int
  columns: int
  down: int  # The number of blocks along each side.
  across: int
  height: int
  width: int
  kept: int  # Values of each block.
  low: int  # Bits of a position that are stored directly.
  high: int  # Bits of the block's bitmap, which holds the rest of them.

  def bits(self, value_bits: int) -> int:
    return self.kept * (value_bits + self.low) + self.high


def _blocks(shape: Shape, k: int) -> _Blocks:
  rows, columns = math.prod(shape[:-1]), math.prod(shape[-1:])
  down, across = -(-rows // SIDE), -(-columns // SIDE)
  height, width = -(-rows // max(down, 1)), -(-columns // max(across, 1))
  size = max(height * width, 1)
  kept = min(size, max(1, k * size // BLOCK))
  low = (size // kept).bit_length() - 1
  high = kept + ((size - 1) >> low)
  return _Blocks(rows, columns, down, across, height, width, kept, low, high)


def spec(
  shape: Shape, k: int, bits: int
) -> tuple[tuple[Shape, np.dtype[np.generic]], ...]:
  """Returns the shapes and dtypes of what `encode` returns."""
  b = _blocks(shape, k)
  return (
    ((b.down * b.across, -(-b.bits(bits) // 8)), np.dtype(np.uint8)),
    ((2**bits,), np.dtype(np.float32)),
  )


def _places(count: int) -> jax.Array:
  return jnp.arange(count).reshape(1, 1, count)


def _binned(values: jax.Array, bits: int) -> tuple[jax.Array, jax.Array]:
  """Returns the bin of each value, and the mean of each bin."""
  count = 2**bits
  # Scaling keeps the squares within the range of float32.
  top = jnp.max(jnp.abs(values))
  scaled = values / jnp.where(top > 0, top, 1.0)
  width = _SIGMAS / count * jnp.std(scaled)
  steps = (scaled - jnp.mean(scaled)) / jnp.where(width > 0, width, 1.0)
  bins = jnp.clip(jnp.round(steps + count // 2), 0, count - 1).astype(jnp.int32)
  members = bins[..., None] == _places(count)
  sums = jnp.sum(scaled[..., None] * members, (0, 1))
  return bins, top * (sums / jnp.maximum(jnp.sum(members, (0, 1)), 1))


@functools.partial(jax.jit, static_argnames=('k', 'bits'))
def encode(x: jax.Array, k: int, bits: int) -> tuple[jax.Array, ...]:
  """Keeps the k largest magnitudes of each 64 x 64 block.

  Args:
    x: A tensor of any shape. Smaller blocks keep proportionally fewer values,
      but at least one.
    k: The number of values that a whole block keeps.
    bits: The size of each kept value.

  Returns:
    The packed bits of each block, and the value that each code stands for.
  """
  if not x.size:
    return tuple(jnp.zeros(*y) for y in spec(x.shape, k, bits))
  b = _blocks(x.shape, k)
  padding = (0, b.down * b.height - b.rows), (0, b.across * b.width - b.columns)
  padded = jnp.pad(x.astype(jnp.float32).reshape(b.rows, b.columns), padding)
  blocks = padded.reshape(b.down, b.height, b.across, b.width).swapaxes(1, 2)
  blocks = blocks.reshape(b.down * b.across, -1)
  positions = jnp.sort(lax.top_k(jnp.abs(blocks), b.kept)[1])
  bins, means = _binned(jnp.take_along_axis(blocks, positions, 1), bits)
  fields = (positions << bits | bins)[..., None] >> _places(bits + b.low) & 1
  bitmap = jax.vmap(lambda ones: jnp.zeros(b.high, bool).at[ones].set(True))(
    (positions >> b.low) + jnp.arange(b.kept)[None]
  )
  stored = jnp.hstack([fields.astype(bool).reshape(len(blocks), -1), bitmap])
  return jnp.packbits(stored, 1), means


@functools.partial(jax.jit, static_argnames=('shape', 'k', 'bits'))
def decode(
  arrays: Sequence[jax.Array], shape: Shape, k: int, bits: int
) -> jax.Array:
  """Returns the sparse tensor. It only looks values up, so it is exact."""
  if not math.prod(shape):
    return jnp.zeros(shape, jnp.float32)
  b, (packed, means) = _blocks(shape, k), arrays
  stored = jnp.unpackbits(packed, 1, count=b.bits(bits))
  fields = stored[:, : -b.high].reshape(len(packed), b.kept, -1)
  fields = jnp.sum(fields.astype(jnp.int32) << _places(bits + b.low), -1)
  ones = jax.vmap(lambda x: jnp.flatnonzero(x, size=b.kept))(
    stored[:, -b.high :]
  )
  positions = (ones - jnp.arange(b.kept)[None]) << b.low | fields >> bits
  empty = jnp.zeros(b.height * b.width, jnp.float32)
  blocks = jax.vmap(lambda at, x: empty.at[at].set(x, mode='drop'))(
    positions, means[fields & 2**bits - 1]
  )
  padded = blocks.reshape(b.down, b.across, b.height, b.width).swapaxes(1, 2)
  padded = padded.reshape(b.down * b.height, -1)
  return padded[: b.rows, : b.columns].reshape(shape)
