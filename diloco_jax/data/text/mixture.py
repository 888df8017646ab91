"""Training and held-out batches from one or more weighted token streams."""

from collections.abc import Iterator, Sequence
import functools
import itertools
import logging
from typing import NamedTuple
import zlib

import numpy as np
from numpy.typing import NDArray

from diloco_jax.data import samples
from diloco_jax.data.options import DataOptions
from diloco_jax.data.text import chat_rows
from diloco_jax.data.text import order
from diloco_jax.data.text.token_cache.manifest import Tokens
from diloco_jax.data.text.token_stream import Request
from diloco_jax.data.text.token_stream import TokenStream
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError

Batch = dict[str, NDArray[np.generic]]

# A remote source is read window by window until an island has trained on this
# many times what it would fetch ahead. Together with the blocks that two groups
# share, bytes fetched then stay below 1.5 times the bytes trained on.
WARM_UP = 3
# The cache must have room for this many groups of each island on a machine.
_GROUPS_CACHED = 4
_ISLANDS_PER_MACHINE = 8


class Part(NamedTuple):
  """One split of one source."""

  name: str  # Empty without a mixture.
  weight: float
  stream: TokenStream
  # If any source is chat data, this ends the documents of those that are not.
  with_chat: bool = False
  end: int | None = None

  def flagged(self, row: Tokens) -> Tokens:
    """Returns a window in the form that all sources of its batch share."""
    is_text = self.with_chat and not self.stream.is_chat
    return chat_rows.of_text(row, self.end) if is_text else row

  def too_small(self, got: str, expected: str) -> UserError:
    where = f'data.mixture, source {self.name}' if self.name else 'data.path'
    fix = 'use more text, or a smaller data.sequence or data.batch'
    return UserError([Problem(where, got, expected, fix)])


class Start(NamedTuple):
  """Where a source continues that a run has read in another mixture."""

  seed: int
  number: int  # Together with the seed, it determines the order.
  counts: Sequence[int]  # The rows that were read in each lane.


class _Reader:
  """Reads the windows of one source, and decides what is downloaded.

  Whole blocks are downloaded only for the island's own lane, which it reads to
  the end. Several islands share a reassigned lane, so each of them downloads
  only its windows.
  """

  def __init__(
    self,
    stream: TokenStream,
    block_order: order.BlockOrder,
    sequence: int,
    lane: int,
    begin: int,
    fetches_blocks: bool,
  ):
    self._stream = stream
    self._order = block_order
    self._sequence = sequence
    self._lane = lane
    self._begin = begin
    self._fetches_blocks = fetches_blocks and stream.is_remote
    self._prefetched = begin  # The groups before this position are requested.

  def read(self, lane: int, positions: range) -> list[Tokens]:
    """Returns the windows at consecutive positions of a lane."""
    ahead = max(self._order.group_size // 4, len(positions))
    warm = self._begin + WARM_UP * (self._order.group_size + ahead)
    if self._stream.cache.supply:  # A syncer may keep each request waiting.
      warm = 0
    in_blocks = self._fetches_blocks and lane == self._lane
    requests = []
    for position in positions:
      whole = in_blocks and self._order.group(lane, position).begin >= warm
      requests.append(self._request(lane, position, whole))
    rows = self._stream.read_all(requests)
    if in_blocks:
      self._prefetch(range(max(positions.stop, warm), positions.stop + ahead))
    return rows

  def read_scattered(self, places: Sequence[tuple[int, int]]) -> list[Tokens]:
    """Returns the windows at the given pairs of a lane and a position."""
    return self._stream.read_all([self._request(*x) for x in places])

  def _request(self, lane: int, position: int, whole: bool = False) -> Request:
    window = self._order.window(lane, position)
    span = self._span(range(window, window + 1))
    return Request(span, self._span(self._order.block(window)), whole)

  def _prefetch(self, positions: range) -> None:
    """Starts to download the groups that begin at these positions."""
    position = max(positions.start, self._prefetched)
    while position < positions.stop:
      group = self._order.group(self._lane, position)
      if group.begin == position:
        self._stream.prefetch(map(self._span, self._order.blocks(group)))
      position = self._prefetched = group.end

  def _span(self, windows: range) -> range:
    """Returns the tokens of windows, each of which overlaps the next by one."""
    return range(
      windows.start * self._sequence, windows.stop * self._sequence + 1
    )


class TrainingBatches(samples.Batches):
  """Batches {'tokens': [B, S + 1] int32} in the order of `data.order`.

  With chat data, they have the form of `chat_rows.batch`.

  A batch depends only on the lane and the position. Every lane has the sources
  in the proportions of their weights, and each source has its own epochs.

  The order depends on the number of lanes. If a resume has added lanes, they all
  take their samples in turns from the lanes that the run started with.
  """

  def __init__(
    self,
    parts: Sequence[Part],
    options: DataOptions,
    lease: samples.Lease,
    seed: int,
    earlier: order.Mixtures = (),
    starts: Sequence[Start] = (),
  ):
    """Raises UserError if a source has too few windows for the lanes."""
    # The base class's constructor would build the global shuffle.
    self._set_lease(options.batch, lease)
    self._parts = parts
    self._arguments = (parts, options, lease, seed, earlier, starts)
    self._first_lanes = lanes = options.first_shards or lease.lanes
    needed = lanes * (options.batch if len(parts) == 1 and not starts else 1)
    starts = starts or [Start(seed, k, [0] * lanes) for k in range(len(parts))]
    weights = [x.weight for x in parts]
    self._interleaving_of = functools.cache(
      lambda lane: order.Interleaving(
        weights, earlier, [x.counts[lane % lanes] for x in starts]
      )
    )
    orders = []
    for part, start in zip(parts, starts, strict=True):
      windows = max(0, (len(part.stream) - 1) // options.sequence)
      if windows < needed:
        raise part.too_small(
          f'text for {windows} windows', f'at least {needed}'
        )
      orders.append(
        order.BlockOrder(
          windows, options.sequence, lanes, f'{start.seed}/{start.number}'
        )
      )
    fits = _groups_fit(parts, orders, options)
    begins = self._interleaving_of(lease.lane).counts(lease.begin)
    self._readers = [
      _Reader(part.stream, each, options.sequence, lease.lane, begin, fits)
      for part, each, begin in zip(parts, orders, begins, strict=True)
    ]

  def __reduce__(self) -> tuple[object, ...]:
    state = {'lane': self.lane, 'position': self.position}
    return TrainingBatches, self._arguments, state

  def _resharded(self, positions: range) -> list[Tokens]:
    sources = []
    places: list[list[tuple[int, int]]] = [[] for _ in self._readers]
    for k in positions:
      # With a fixed turn, a lane could get only one source of a mixture.
      turn = (self.lane + zlib.crc32(str(k).encode())) % self.lanes
      position, lane = divmod(k * self.lanes + turn, self._first_lanes)
      source, within = self._interleaving_of(lane).locate(position)
      sources.append(source)
      places[source].append((lane, within))
    rows = [
      iter(reader.read_scattered(own))
      for reader, own in zip(self._readers, places, strict=True)
    ]
    return [self._parts[k].flagged(next(rows[k])) for k in sources]

  def _stacked(self, rows: list[Tokens]) -> Batch:
    if self._parts[0].with_chat:
      return chat_rows.batch(rows, len(rows), len(rows[0]) - 1)
    return {'tokens': np.stack(rows).astype(np.int32)}

  def _batch_at(self, positions: range) -> Batch:
    if self.lanes != self._first_lanes:
      return self._stacked(self._resharded(positions))
    interleaving = self._interleaving_of(self.lane)
    begins = interleaving.counts(positions.start)
    ends = interleaving.counts(positions.stop)
    rows = [
      iter(reader.read(self.lane, range(begin, end)))
      for reader, begin, end in zip(self._readers, begins, ends, strict=True)
    ]
    sources = [interleaving.locate(k)[0] for k in positions]
    return self._stacked(
      [self._parts[k].flagged(next(rows[k])) for k in sources]
    )


def _groups_fit(
  parts: Sequence[Part],
  orders: Sequence[order.BlockOrder],
  options: DataOptions,
) -> bool:
  """Returns whether downloaded blocks would stay cached until they are read."""
  group_bytes = sum(
    max(each.group_size, options.batch)
    * options.sequence
    * part.stream.itemsize
    for part, each in zip(parts, orders, strict=True)
    if part.stream.is_remote
  )
  islands = min(orders[0].lanes, _ISLANDS_PER_MACHINE)
  needed = _GROUPS_CACHED * islands * group_bytes
  if needed <= parts[0].stream.cache.limit:
    return True
  logging.warning(
    'Each sample is downloaded separately, because prefetching needs '
    'data.cache_gib to be at least %.2g.',
    needed / 2**30,
  )
  return False


def held_out(parts: Sequence[Part], options: DataOptions) -> Iterator[Batch]:
  """Yields held-out batches in the form and order of `samples.held_out`.

  There are as many rows as the sources have windows. Several sources alternate
  in the proportions of their weights, and one that runs out repeats, so that
  the loss over any prefix estimates the loss on the mixture.

  Raises:
    UserError: If a source has no token to predict.
  """
  for part in parts:
    if len(part.stream) < 2:
      raise part.too_small(f'{len(part.stream)} held-out tokens', 'at least 2')
  total = sum(-(-(len(x.stream) - 1) // options.sequence) for x in parts)
  interleaving = order.Interleaving([x.weight for x in parts])
  spans = [_repeated_spans(len(x.stream), options.sequence) for x in parts]
  for first in range(0, total, options.batch):
    positions = range(first, min(first + options.batch, total))
    sources = [interleaving.locate(k)[0] for k in positions]
    rows = []
    for k, part in enumerate(parts):
      wanted = itertools.islice(spans[k], sources.count(k))
      rows.append(iter(part.stream.read_all([Request(x) for x in wanted])))
    windows = [parts[k].flagged(next(rows[k])) for k in sources]
    if parts[0].with_chat:
      yield chat_rows.batch(windows, options.batch, options.sequence)
    else:
      yield samples.padded(windows, options)


def _repeated_spans(length: int, sequence: int) -> Iterator[range]:
  while True:
    yield from samples.held_out_spans(length, sequence)


class Pieces(Iterator[Batch]):
  """Reads only some rows of each batch, for a host that trains on those."""

  def __init__(self, batches: samples.Batches, rows: Sequence[range]):
    self._batches = batches
    self._rows = rows
    self.batch = batches.batch
    self.position = batches.position

  def __next__(self) -> Batch:
    parts = []
    for rows in self._rows:
      self._batches.position = self.position + rows.start
      self._batches.batch = len(rows)
      parts.append(next(self._batches))
    self.position += self.batch
    return {k: np.concatenate([x[k] for x in parts]) for k in parts[0]}
