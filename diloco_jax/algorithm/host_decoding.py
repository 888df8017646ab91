"""Adds a quantized difference to host arrays without decoding all of it first.

Each piece is decoded and added while it is in the CPU's cache, which is several
times faster than a pass over the whole fragment for each operation.
"""

from collections.abc import Mapping

import numpy as np
import numpy.typing as npt

from diloco_jax.algorithm import compress
from diloco_jax.algorithm import quantize

Tensor = npt.NDArray[np.float32]

_BLOCKS = 256  # In one piece: 256 KiB of float32.


def stepped(
  value: Mapping[str, Tensor], step: compress.Encoded
) -> dict[str, Tensor]:
  """Returns the same bits as `compress.stepped`.

  Raises:
    ValueError: A user's decoder has failed on these values.
  """
  codec = step.codec
  if not (isinstance(codec, str) and codec.startswith('int')):
    return compress.stepped(value, step, compress.decode_received)
  bits = compress.BLOCKWISE[codec].bits
  return {
    name: _added(value[name], step.arrays[2 * k], step.arrays[2 * k + 1], bits)
    for k, name in enumerate(step.names)
  }


def _added(
  value: Tensor, packed: npt.NDArray[np.uint8], scales: Tensor, bits: int
) -> Tensor:
  result = np.empty(value.shape, np.float32)
  source, target = value.reshape(-1), result.reshape(-1)
  per_byte = 8 // bits
  wide = quantize.BLOCK // per_byte
  codes = np.empty((_BLOCKS, per_byte, wide), np.int8)
  decoded = np.empty((_BLOCKS, quantize.BLOCK), np.float32)
  for first in range(0, len(scales), _BLOCKS):
    begin = first * quantize.BLOCK
    size = min(decoded.size, value.size - begin)
    count = -(-size // quantize.BLOCK)
    piece = np.empty((count, wide), np.uint8)
    quantize.fill_blocks(piece, packed[first * wide :], (size,), bits)
    for k in range(per_byte):  # Each code moves to the top of a signed byte.
      codes[:count, k] = (piece * np.uint8(1 << 8 - bits * (k + 1))).view('i1')
    np.copyto(decoded[:count], (codes[:count] >> 8 - bits).reshape(count, -1))
    with np.errstate(all='ignore'):  # The digest rejects a corrupt scale.
      decoded[:count] *= scales[first : first + count, None]
      np.add(
        source[begin : begin + size],
        decoded.reshape(-1)[:size],
        out=target[begin : begin + size],
      )
  return result
