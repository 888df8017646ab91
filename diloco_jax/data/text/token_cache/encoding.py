"""Cuts documents into pieces, chooses their split and tokenizes them."""

import collections
from collections.abc import Iterable, Iterator, Sequence
from concurrent import futures
import contextlib
import os
import re
from typing import NamedTuple

import numpy as np
import xxhash

from diloco_jax.data.text import tokenizer as tokenizer_lib
from diloco_jax.data.text.token_cache.manifest import Tokens
from diloco_jax.errors import UserError

HELD_OUT_PERCENT = 4
# Changing the piece length changes the tokens and the split of long documents.
PIECE_CHARACTERS = 2**16
# A core's share of a batch stays in its cache until the ids are copied out.
BATCH_BYTES = 2**17 * min(os.cpu_count() or 1, 64)
_BATCH_PIECES = 2**13
# The library tokenizes one batch while others are converted to or from Python.
_BATCHES_IN_FLIGHT = 3
# Tokenizers start a new token at a space between words and after a line break.
_CUTS = (
  re.compile(r'.*\S(?= \w)', re.DOTALL),
  re.compile(r'.*\S\n(?=\S)', re.DOTALL),
  re.compile(r'.*\S(?=\s)', re.DOTALL),
)


class Piece(NamedTuple):
  """A document or a part of one, as text or as token ids."""

  content: str | Tokens
  size: int  # In bytes.
  first: bool
  last: bool
  held_out: bool


class Position(NamedTuple):
  """How far the inputs have been read."""

  input: int = 0
  pieces: int = 0  # Of that input.
  done: int = 0  # In bytes of all inputs.
  # These count the records of the earlier inputs; see `damage.Tally`.
  repaired: int = 0
  unreadable: int = 0

  @property
  def inputs_read(self) -> int:
    """The number of inputs on which the tokens so far depend."""
    return self.input + (self.pieces > 0)


class Encoded(NamedTuple):
  """The tokens of a batch of pieces."""

  train: Tokens
  test: Tokens
  documents: int
  test_documents: int
  position: Position  # Just after the batch.


def _cut(text: str, start: int) -> int:
  """Returns where the piece that begins at `start` ends."""
  stop = start + PIECE_CHARACTERS
  for pattern in _CUTS:
    if found := pattern.match(text, start + PIECE_CHARACTERS // 2, stop):
      return found.end()
  return stop


class Cutter:
  """Cuts documents at places that depend on their text alone."""

  def __init__(self, held_out: bool | None) -> None:
    """Holds out all documents, none, or with None a share chosen by content."""
    self._fixed = held_out
    self._held_out = False
    self._first = True
    self._rest = ''

  @property
  def pending(self) -> int:
    """The number of characters that are in no piece yet."""
    return len(self._rest)

  def add(self, text: str, ends: bool) -> Iterator[Piece]:
    """Yields the complete pieces, given more text of the current document."""
    text, start = self._rest + text, 0
    while len(text) - start > PIECE_CHARACTERS:
      stop = _cut(text, start)
      yield self._piece(text[start:stop], last=False)
      start = stop
    self._rest = '' if ends else text[start:]
    if ends and text:
      yield self._piece(text[start:], last=True)

  def add_all(self, texts: Sequence[str], continues: bool) -> Iterator[Piece]:
    """Like `add` for several documents, of which the last may continue."""
    for number, text in enumerate(texts, start=1):
      yield from self.add(text, ends=number < len(texts) or not continues)

  def _piece(self, text: str, last: bool) -> Piece:
    data = text.encode()
    first, self._first = self._first, last
    if self._fixed is not None:
      self._held_out = self._fixed
    elif first:
      self._held_out = xxhash.xxh3_64_intdigest(data) % 100 < HELD_OUT_PERCENT
    return Piece(text, len(data), first, last, self._held_out)


class Encoder:
  """Tokenizes pieces, with the special tokens around each document."""

  def __init__(self, tokenizer: tokenizer_lib.Tokenizer, dtype: str) -> None:
    self._tokenizer = tokenizer
    self._dtype = dtype
    self._begin = np.array(tokenizer_lib.prefix(tokenizer), dtype)
    self._end = np.array([x for x in [tokenizer.end] if x is not None], dtype)
    # Some tokenizers add a space before each text, which then stands for the
    # space at a cut.
    self._adds_space = False
    with contextlib.suppress(Exception):  # A closed vocabulary may lack these.
      whole, left, spaced, bare = tokenizer.encode(['a b', 'a', ' b', 'b'])
      self._adds_space = [*left, *bare] == list(whole) != [*left, *spaced]

  def encode(
    self, pieces: Iterable[tuple[Piece, Position]]
  ) -> Iterator[Encoded]:
    """Yields batches in order, and reads ahead while they are tokenized."""
    pending: collections.deque[futures.Future[Encoded]] = collections.deque()
    with futures.ThreadPoolExecutor(_BATCHES_IN_FLIGHT) as pool:
      try:
        for batch, position in _batches(pieces):
          pending.append(pool.submit(self._encode, batch, position))
          if len(pending) > _BATCHES_IN_FLIGHT:
            yield pending.popleft().result()
      except UserError:  # What was read before the bad input is still good.
        yield from (x.result() for x in pending)
        raise
      yield from (x.result() for x in pending)

  def _encode(self, batch: Sequence[Piece], position: Position) -> Encoded:
    texts = [
      x.content.removeprefix(' ')
      if self._adds_space and not x.first
      else x.content
      for x in batch
      if isinstance(x.content, str)
    ]
    encoded = iter(tokenizer_lib.arrays(self._tokenizer, texts, self._dtype))
    train: list[Tokens] = [np.zeros(0, self._dtype)]
    test = list(train)
    for piece in batch:
      parts = test if piece.held_out else train
      if not isinstance(piece.content, str):
        parts.append(piece.content.astype(self._dtype))
        continue
      ids, begin, end = next(encoded), self._begin, self._end
      # A text may spell out its own begin and end tokens.
      if (
        piece.first
        and len(begin)
        and not np.array_equal(ids[: len(begin)], begin)
      ):
        parts.append(begin)
      parts.append(ids)
      if piece.last and len(end) and not (len(ids) and ids[-1] == end[0]):
        parts.append(end)
    return Encoded(
      np.concatenate(train),
      np.concatenate(test),
      sum(x.first for x in batch),
      sum(x.first and x.held_out for x in batch),
      position,
    )


def end_of_input() -> Piece:
  """Returns the empty piece that follows an input, with the next position."""
  return Piece(np.zeros(0, np.uint8), 0, False, False, False)


def _batches(
  pieces: Iterable[tuple[Piece, Position]],
) -> Iterator[tuple[list[Piece], Position]]:
  """Groups pieces. Before an error, it yields those of all finished inputs."""
  batch: list[Piece] = []
  size = 0
  finished = 0  # The pieces in the batch that belong to finished inputs.
  end = Position()
  try:
    for piece, position in pieces:
      batch.append(piece)
      size += piece.size
      is_full = size >= BATCH_BYTES or len(batch) >= _BATCH_PIECES
      if not position.pieces:
        # A checkpoint at the end of a large input spares reading it again.
        is_full |= position.done - end.done >= BATCH_BYTES
        finished, end = len(batch), position
      if is_full:
        yield batch, position
        batch, size, finished = [], 0, 0
  except UserError:
    if finished:
      yield batch[:finished], end
    raise
  if batch:
    yield batch, position
