"""The norm of the islands' pseudo-gradients, and the cosine between them."""

from collections.abc import Iterator, Mapping, Sequence
import math
from typing import NamedTuple

import jax
import numpy as np
import numpy.typing as npt

from diloco_jax.algorithm import pseudogradient

Delta = Mapping[str, jax.Array | npt.NDArray[np.float32]]

_BLOCK = 1 << 16  # Values at a time, which fit the CPU's cache.


class Measured(NamedTuple):
  """The statistics of one merge."""

  norm: float  # The mean over the islands.
  cosine: float | None  # The mean over all pairs; None if there is no pair.


def _blocks(delta: Delta) -> Iterator[npt.NDArray[np.float32]]:
  for name in sorted(delta):
    flat = np.asarray(delta[name]).reshape(-1)
    for begin in range(0, flat.size, _BLOCK):
      yield flat[begin : begin + _BLOCK]


def _square_sum(block: npt.NDArray[np.float32]) -> float:
  with np.errstate(all='ignore'):
    squares = float(np.vdot(block, block))
    if pseudogradient.SQUARES_MIN < squares < math.inf:
      return squares
    # The square of an f32 neither overflows nor underflows in f64.
    return float(np.square(block, dtype=np.float64).sum())


def norm(delta: Delta) -> float:
  """Returns the 2-norm, which is finite exactly if every value is."""
  return math.sqrt(sum(map(_square_sum, _blocks(delta))))


def measure(deltas: Sequence[Delta], norms: Sequence[float]) -> Measured:
  """Measures pseudo-gradients of known norms, reading each of them once."""
  mean = sum(norms) / len(norms)
  # A zero has no direction, nor does a vector that f32 cannot normalize.
  least = pseudogradient.NORM_MIN
  usable = [k for k, x in enumerate(norms) if least < x < 1 / least]
  count = len(usable)
  if count < 2:
    return Measured(mean, None)
  inverses = [np.float32(1 / norms[k]) for k in usable]
  squares, scratch = 0.0, np.empty(_BLOCK, np.float32)
  for blocks in zip(*(_blocks(deltas[k]) for k in usable), strict=True):
    total = blocks[0] * inverses[0]
    for block, inverse in zip(blocks[1:], inverses[1:], strict=True):
      total += np.multiply(block, inverse, out=scratch[: block.size])
    squares += _square_sum(total)
  return Measured(mean, mean_cosine(squares, count))


def mean_cosine(squares: float, count: int) -> float:
  """Returns the mean cosine of n unit vectors u, given |Σ u|².

  The cosines of all pairs add up to (|Σ u|² - n) / 2.
  """
  cosine = (squares - count) / (count * (count - 1))
  return max(-1.0, min(cosine, 1.0))
