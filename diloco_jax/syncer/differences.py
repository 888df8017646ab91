"""Encodes the broadcast of a fragment in pieces, on all cores.

Blocks are independent, so the bits are those of encoding the whole tensors.
"""

from collections.abc import Mapping, Set

import numpy as np

from diloco_jax import algorithm as A
from diloco_jax.algorithm import compress
from diloco_jax.algorithm.packed import Floats
from diloco_jax.algorithm.quantize import BLOCK
from diloco_jax.host.threads import parallel_map

PIECE = 1 << 18  # Values, which stay in the CPU's cache throughout.


def shapes(sizes: Set[int]) -> set[tuple[int]]:
  """Returns the shapes of the pieces of tensors with these sizes."""
  return {(x,) for size in sizes for x in (min(size, PIECE), size % PIECE) if x}


def encode(
  theta: Mapping[str, Floats],
  told: Mapping[str, Floats],
  codec: str,
  out: Mapping[str, Floats],
) -> A.Encoded:
  """Returns `theta - told` encoded, and writes its sum with `told` to `out`."""
  how = compress.CODECS[codec]
  per_byte = 8 // compress.BLOCKWISE[codec].bits
  names = tuple(sorted(theta))
  arrays = {
    x: [np.empty(*spec) for spec in how.spec(theta[x].shape)] for x in names
  }

  def encode_piece(place: tuple[str, int]) -> None:
    name, begin = place
    new, old, result = (
      x[name].reshape(-1)[begin : begin + PIECE] for x in (theta, told, out)
    )
    np.subtract(new, old, out=result)
    encoded = how.encode(result)  # type: ignore[arg-type]  # This saves a copy.
    np.add(old, np.asarray(how.decode(encoded, old.shape)), out=result)
    for whole, part, each in zip(
      arrays[name], encoded, (per_byte, BLOCK), strict=True
    ):
      whole[begin // each :][: len(part)] = part

  places = [(x, k) for x in names for k in range(0, theta[x].size, PIECE)]
  if len(places) > len(names):
    parallel_map(encode_piece, places, batch=4)
  else:  # Threads would cost more than small tensors do.
    for place in places:
      encode_piece(place)
  flat = (x for name in names for x in arrays[name])
  return compress.with_specs(flat, codec, theta)
