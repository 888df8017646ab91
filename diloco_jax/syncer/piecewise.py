"""Merges a fragment's contributions piece by piece, on the host's cores.

Contributions stay encoded. Their norms are taken when they arrive, so every
built-in rule is one weighted sum, which RDA then rescales.
"""

from collections.abc import Callable, Mapping, Sequence
import math
import threading
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from diloco_jax import algorithm as A
from diloco_jax.algorithm import agreement
from diloco_jax.algorithm import compress
from diloco_jax.algorithm import outer
from diloco_jax.algorithm import packed
from diloco_jax.algorithm import pseudogradient
from diloco_jax.algorithm.packed import Floats
from diloco_jax.algorithm.quantize import BLOCK
from diloco_jax.host.threads import parallel_map
from diloco_jax.transport import frames

Doubles = npt.NDArray[np.float64]

_CHUNK = 1 << 16  # Decoded values at a time, which fit the CPU's cache.
_DECODED_MAX = 8  # Contributions of other codecs that are decoded at once.
_NORM_PIECES = 8  # Their norms take a few milliseconds.
_FLOAT_MAX = float(np.finfo(np.float32).max)


class Contribution(NamedTuple):
  """An inspected pseudo-gradient."""

  # With a blockwise codec, its two arrays are the codes and scales of the rows.
  encoded: A.Encoded
  squares: Doubles  # The squared norm of each segment.
  sample_norm: float = 0.0  # Of the rows that the statistics read.

  @property
  def norm(self) -> float:
    return math.sqrt(self.squares.sum())

  def to_arrays(self) -> dict[str, np.ndarray]:
    """Returns what a replay needs of a contribution in a blockwise codec."""
    codes, scales = self.encoded.arrays
    return {'codes': codes, 'scales': scales, 'squares': self.squares}

  @classmethod
  def from_arrays(
    cls, arrays: Mapping[str, np.ndarray], codec: str
  ) -> 'Contribution':
    encoded = A.Encoded((arrays['codes'], arrays['scales']), codec, (), ())
    return cls(encoded, arrays['squares'])


class Memory:
  """The buffers that the fragments of one syncer use in turn."""

  def __init__(self, sizes: Sequence[int]) -> None:
    rows = max(1, *sizes)
    self.piece = math.ceil(rows / math.ceil(rows / packed.PIECE_BLOCKS))
    self.codes = frames.contribution_pool()
    self.sums = frames.Pool(keep=2)
    self.accumulators = threading.local()


def mergers(partition: A.Partition, rule: str) -> list['Merger']:
  """Returns a merger for each fragment."""
  stacked = partition.stacked if rule == outer.RDA else frozenset()
  shapes = [
    {name: x.shape for name, x in partition.specs(p).items()}
    for p in range(len(partition.sizes))
  ]
  parts = [packed.segments(x, stacked) for x in shapes]
  memory = Memory([x[-1].rows.stop if x else 0 for x in parts])
  return [
    Merger(
      own, segments, _directions(segments, partition.is_embedding, rule), memory
    )
    for own, segments in zip(shapes, parts, strict=True)
  ]


def _directions(
  segments: Sequence[packed.Segment],
  is_embedding: Mapping[str, bool],
  rule: str,
) -> list[list[int]]:
  """Returns the groups of segments that RDA normalizes together."""
  radial = [k for k, x in enumerate(segments) if not is_embedding.get(x.name)]
  if rule == outer.RDA_WHOLE:
    return [radial]
  return [[k] for k in radial] if rule == outer.RDA else []


def _inverses(norms: Doubles) -> Doubles:
  """Returns 1 / norm, or 0 where float32 could not normalize a vector."""
  least = pseudogradient.NORM_MIN
  return 1 / np.where((least < norms) & (norms < 1 / least), norms, np.inf)


def _flat(encoded: A.Encoded) -> dict[str, Floats]:
  decoded = A.decode_received(encoded)
  return {name: np.asarray(x).reshape(-1) for name, x in decoded.items()}


class Merger:
  """Inspects and combines the contributions to one fragment."""

  def __init__(
    self,
    shapes: Mapping[str, tuple[int, ...]],
    segments: Sequence[packed.Segment],
    directions: Sequence[list[int]],
    memory: Memory,
  ) -> None:
    self._shapes = shapes
    self._segments = segments
    self._directions = directions
    self._memory = memory
    used = segments[-1].rows.stop if segments else 1
    self._pieces = [
      slice(k, k + memory.piece) for k in range(0, used, memory.piece)
    ]
    self._rows = self._pieces[-1].stop
    self._starts = np.array([x.first_row for x in segments], int)
    self._segment_of = (
      np.searchsorted(self._starts, np.arange(self._rows), 'right') - 1
    )
    # One row is drawn from each stretch, as a stride could hit only some columns.
    count = len(self._pieces)
    offsets = np.random.default_rng(0).integers(count, size=memory.piece)
    self._sample = count * np.arange(memory.piece) + offsets

  def _each[T](self, work: Callable[[int], T]) -> list[T]:
    """Works on each segment, in parallel for a large fragment."""
    numbers = range(len(self._segments))
    if len(self._pieces) > 1:
      return parallel_map(work, numbers)
    return [work(k) for k in numbers]

  def inspect(self, encoded: A.Encoded) -> Contribution:
    """Measures a contribution, whose norm is finite only if its values are."""
    if encoded.codec in compress.BLOCKWISE:
      return self._packed(encoded)
    flat = _flat(encoded)

    def square(k: int) -> float:
      name, values, _ = self._segments[k]
      return agreement.norm({name: flat[name][values.start : values.stop]}) ** 2

    return Contribution(encoded, np.array(self._each(square)))

  def _packed(self, encoded: A.Encoded) -> Contribution:
    codec = compress.codec_name(encoded.codec)
    wide = BLOCK * compress.BLOCKWISE[codec].bits // 8
    codes = self._memory.codes.take(self._rows * wide).reshape(-1, wide)
    scales = np.empty(self._rows, np.float32)
    packed.lay_out(encoded, self._segments, codes, scales)
    sums = parallel_map(
      lambda rows: np.asarray(packed.square_sums(codes[rows], codec)),
      self._pieces,
      batch=_NORM_PIECES,
    )
    with np.errstate(invalid='ignore'):
      squares = np.concatenate(sums) * np.square(scales, dtype=np.float64)
    if (
      squares.max() > _FLOAT_MAX**2 and agreement.norm(_flat(encoded)) == np.inf
    ):
      squares[:] = np.inf  # A finite scale overflows when it is applied.
    return Contribution(
      A.Encoded((codes, scales), codec, (), ()),
      np.add.reduceat(squares, self._starts),
      math.sqrt(squares[self._sample].sum()),
    )

  def combine(
    self, given: Sequence[Contribution], weights: Sequence[float]
  ) -> dict[str, Floats]:
    """Returns the mean or the RDA of contributions, as `algorithm.merge` does."""
    shares = np.array(weights) / (math.fsum(weights) or 1.0)
    means = np.repeat(shares[:, None], len(self._segments), axis=1)
    directions = self._directions if len(given) > 1 else ()
    squares = np.array([x.squares for x in given])
    norms = [np.sqrt(squares[:, x].sum(axis=1)) for x in directions]
    factors = means.copy()
    for group, own in zip(directions, norms, strict=True):
      factors[:, group] *= _inverses(own)[:, None]
    total = self._sum(given, factors)
    if not directions:
      return self._tensors(total)
    lengths = self._each(
      lambda k: agreement.norm({'': self._segments[k].of(total)})
    )
    stretch = np.ones(len(self._segments), np.float32)
    cancelled: list[int] = []
    for group, own in zip(directions, norms, strict=True):
      length = math.hypot(*(lengths[k] for k in group))
      radius = math.fsum(shares * own)
      if length > pseudogradient.DIRECTION_MIN and radius / length < _FLOAT_MAX:
        stretch[group] = radius / length
      elif radius:
        cancelled += group
    if cancelled:
      factors[:, cancelled] = means[:, cancelled]
      total = self._sum(given, factors)

    def rescale(rows: slice) -> None:
      total[rows] *= stretch[self._segment_of[rows], None]

    parallel_map(rescale, self._pieces)
    return self._tensors(total)

  def decoded(self, contribution: Contribution) -> dict[str, Floats]:
    return self.combine([contribution], [1.0])

  def _sum(self, given: Sequence[Contribution], factors: Doubles) -> Floats:
    """Returns the rows of a sum that has [contributions, segments] factors."""
    memory = self._memory.sums.take(4 * self._rows * BLOCK)
    total = memory.view(np.float32).reshape(-1, BLOCK)

    def add_piece(rows: slice) -> None:
      segments = self._segment_of[rows]
      own = factors[
        :, segments[:1] if segments[0] == segments[-1] else segments
      ]
      total[rows] = self._sum_of_rows(given, rows, own)

    if given[0].encoded.codec in compress.BLOCKWISE and self._segments:
      parallel_map(add_piece, self._pieces)
      return total
    total.fill(0)
    for k in range(0, len(given), _DECODED_MAX):
      group = slice(k, k + _DECODED_MAX)
      self._add_decoded(total, given[group], factors[group].astype(np.float32))
    return total

  def _sum_of_rows(
    self,
    given: Sequence[Contribution],
    rows: slice | npt.NDArray[np.int64],
    factors: Doubles,
  ) -> Floats:
    codes, scales = zip(*(x.encoded.arrays for x in given), strict=True)
    products = np.array([x[rows] for x in scales])
    products *= factors
    codec = compress.codec_name(given[0].encoded.codec)
    own = vars(self._memory.accumulators)
    own[codec] = packed.weighted_sum(
      [x[rows] for x in codes], products, codec, own.pop(codec, None)
    )
    return np.asarray(own[codec]).reshape(-1, BLOCK)

  def _add_decoded(
    self, total: Floats, given: Sequence[Contribution], factors: Floats
  ) -> None:
    deltas = [_flat(x.encoded) for x in given]

    def add(k: int) -> None:
      name, values, _ = segment = self._segments[k]
      target = segment.of(total)
      sources = [x[name][values.start : values.stop] for x in deltas]
      scratch = np.empty(min(len(target), _CHUNK), np.float32)
      for begin in range(0, len(target), _CHUNK):
        chunk = target[begin : begin + _CHUNK]
        for source, factor in zip(sources, factors[:, k], strict=True):
          own = source[begin : begin + _CHUNK]
          chunk += np.multiply(own, factor, out=scratch[: len(own)])

    self._each(add)

  def _tensors(self, total: Floats) -> dict[str, Floats]:
    layers: dict[str, list[Floats]] = {name: [] for name in self._shapes}
    for segment in self._segments:
      layers[segment.name].append(segment.of(total))
    return {
      name: np.reshape(
        x[0] if len(x) == 1 else np.array(x, np.float32), self._shapes[name]
      )
      for name, x in layers.items()
    }

  def measure(self, given: Sequence[Contribution]) -> agreement.Measured:
    """Returns the mean norm, and the mean cosine of all pairs.

    With a blockwise codec, the cosine is that of at most a million values.
    """
    norms = np.array([x.norm for x in given])
    is_packed = given[0].encoded.codec in compress.BLOCKWISE
    inverses = _inverses(
      np.array([x.sample_norm for x in given]) if is_packed else norms
    )
    count = int(np.count_nonzero(inverses))
    if count < 2:
      return agreement.Measured(float(norms.mean()), None)
    if is_packed:
      total = self._sum_of_rows(given, self._sample, inverses[:, None])
    else:
      total = self._sum(
        given, np.repeat(inverses[:, None], len(self._segments), axis=1)
      )
    cosine = agreement.mean_cosine(agreement.norm({'': total}) ** 2, count)
    return agreement.Measured(float(norms.mean()), cosine)
