"""Random access to the tokens of one split, in local or remote shards."""

import bisect
from collections.abc import Iterable, Sequence
from concurrent import futures
import itertools
import os
from typing import NamedTuple

import numpy as np

from diloco_jax.data.text import chat_rows
from diloco_jax.data.text import remote
from diloco_jax.data.text.token_cache.manifest import Manifest
from diloco_jax.data.text.token_cache.manifest import Shard
from diloco_jax.data.text.token_cache.manifest import Tokens
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import locations

MAPS_MAX = 96  # Each mapped shard holds a file descriptor.
# Checksums cover this many tokens at once, and then a multiple of the tokens
# read, so that a start does not read a large corpus whole.
VERIFIED_AT_START = 2**26
_VERIFIED_PER_TOKEN = 16
_THREADS = {'read': 32, 'prefetch': 8}
_pools: dict[str, futures.Executor] = {}
os.register_at_fork(after_in_child=_pools.clear)


def _pool(purpose: str) -> futures.Executor:
  # An executor starts no thread before its first task.
  new = futures.ThreadPoolExecutor(_THREADS[purpose], f'data-{purpose}')
  return _pools.setdefault(purpose, new)


class Request(NamedTuple):
  """A span of tokens, and how to get it if it is remote."""

  span: range
  block: range | None = None  # Contains the span, and serves it if cached.
  fetch_block: bool = False  # Whether a miss downloads the block or the span.


class TokenStream:
  """The concatenated shards of a split. Spans are ranges of its tokens.

  Local shards are mapped on first use. Of remote shards, only the spans that
  are asked for are downloaded.
  """

  def __init__(
    self, manifest: Manifest, split: str, vocab: int, cache: remote.RangeCache
  ):
    self.cache = cache
    self.itemsize: int = np.dtype(manifest.dtype).itemsize
    self._made_of = (manifest, split, vocab, cache)
    self._manifest = manifest
    self._vocab = vocab
    self._shards = manifest.shards(split)
    self._starts = [0, *itertools.accumulate(x.tokens for x in self._shards)]
    self._maps: dict[Shard, Tokens] = {}  # From least to most recently used.
    self._verified: set[Shard] = set()
    self._verifiable = VERIFIED_AT_START
    self.is_chat = bool(manifest.chat)
    self.is_remote = any(self._in_bucket(x) for x in self._shards)

  def __reduce__(self) -> tuple[object, ...]:
    return TokenStream, self._made_of

  def __len__(self) -> int:
    # The window of the last row of chat data ends one entry after it.
    return self._starts[-1] + self.is_chat

  def read(self, request: Request) -> Tokens:
    """Returns the tokens of a span.

    Raises:
      UserError: If a shard is damaged or a token is outside the vocabulary.
    """
    span, block, fetch_block = request
    self._verifiable += _VERIFIED_PER_TOKEN * len(span)
    parts = []
    for k in self._overlapping(span):
      shard, own = self._shards[k], self._within(k, span)
      if self._in_bucket(shard):
        piece = self._piece(k, span)
        whole = self._piece(k, block or span)
        data = self.cache.find(whole, piece.start, piece.stop)
        if data is None:
          wanted = whole if fetch_block else piece
          data = self.cache.read(wanted, piece.start, piece.stop)
        tokens = np.frombuffer(data, self._manifest.dtype)
      else:
        tokens = np.array(self._mapped(shard)[own.start : own.stop])
      self._check(
        tokens & chat_rows.ID if self.is_chat else tokens, shard, own.start
      )
      parts.append(tokens)
    if span.stop > self._starts[-1]:
      parts.append(np.array([chat_rows.STARTS]))
    return np.concatenate(parts)

  def read_all(self, requests: Sequence[Request]) -> list[Tokens]:
    """Returns the tokens of several spans. Downloads run concurrently."""
    if not self.is_remote:
      return [self.read(x) for x in requests]
    pool = _pool('read')
    reads = [pool.submit(self.read, x) for x in requests]
    futures.wait(reads)  # No download outlives the error of another.
    return [x.result() for x in reads]

  def prefetch(self, blocks: Iterable[range]) -> None:
    """Starts to download spans. A failure is left for `read` to report."""
    pool = _pool('prefetch')
    pieces = (
      self._piece(k, block)
      for block in blocks
      for k in self._overlapping(block)
      if self._in_bucket(self._shards[k])
    )
    for piece in pieces:
      pool.submit(self.cache.read, piece, piece.start, piece.start)

  def _in_bucket(self, shard: Shard) -> bool:
    return locations.is_url(self._manifest.location(shard))

  def _overlapping(self, span: range) -> range:
    first = bisect.bisect_right(self._starts, span.start) - 1
    last = bisect.bisect_left(self._starts, span.stop)
    return range(first, min(last, len(self._shards)))

  def _within(self, k: int, span: range) -> range:
    """Returns the part of a span in shard k, counted from the shard's start."""
    start, stop = self._starts[k : k + 2]
    return range(max(span.start, start) - start, min(span.stop, stop) - start)

  def _piece(self, k: int, span: range) -> remote.Piece:
    shard, own = self._shards[k], self._within(k, span)
    return remote.Piece(
      self._manifest.location(shard),
      shard.checksum or self._manifest.fingerprint,
      shard.offset + own.start * self.itemsize,
      shard.offset + own.stop * self.itemsize,
    )

  def _mapped(self, shard: Shard) -> Tokens:
    tokens = self._maps.pop(shard, None)
    if tokens is None:
      tokens = self._manifest.map(shard)
    if shard not in self._verified and shard.tokens <= self._verifiable:
      self._manifest.verify(shard, tokens)
      self._verified.add(shard)
      self._verifiable -= shard.tokens
    self._maps[shard] = tokens
    if len(self._maps) > MAPS_MAX:
      del self._maps[next(iter(self._maps))]
    return tokens

  def _check(self, tokens: Tokens, shard: Shard, first: int) -> None:
    for k in (int(tokens.argmax()), int(tokens.argmin())):
      token = int(tokens[k])
      if 0 <= token < self._vocab:
        continue
      byte = shard.offset + (first + k) * self.itemsize
      fix = f'set model.vocab to at least {token + 1}'
      problem = Problem(
        f'{self._manifest.location(shard)}, byte {byte}',
        f'token id {token}',
        f'an id from 0 to {self._vocab - 1}, because model.vocab={self._vocab}',
        fix if token > 0 else 'check data.token_dtype',
      )
      raise UserError([problem])
