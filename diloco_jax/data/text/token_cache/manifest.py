"""The description of a tokenized corpus, and checked access to its shards."""

import dataclasses
import json
import os
import posixpath

import numpy as np
from numpy.typing import NDArray
import xxhash

from diloco_jax.data import options
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import locations

FILE = options.MANIFEST
VERSION = 1
CHAT_VERSION = 2  # Readers of version 1 would take its flags for token ids.
SHARD_TOKENS = 2**24
BLOCK_TOKENS = 2**18  # The smallest part of a shard that can be verified.
BLOCK_DIGITS = 8  # The length of a block's checksum.

Tokens = NDArray[np.integer]


def checksum(tokens: Tokens) -> str:
  """Returns the checksum of tokens as they are stored."""
  return xxhash.xxh3_128_hexdigest(np.ascontiguousarray(tokens).data)


def block_checksums(tokens: Tokens) -> str:
  """Returns the concatenated checksums of each `BLOCK_TOKENS` tokens."""
  return ''.join(
    xxhash.xxh32_hexdigest(tokens[start : start + BLOCK_TOKENS].data)
    for start in range(0, len(tokens), BLOCK_TOKENS)
  )


@dataclasses.dataclass(frozen=True, slots=True)
class Shard:
  """A range of a file that holds consecutive tokens.

  Several shards, also of different splits, may lie in one file.

  Attributes:
    name: A file below the manifest's root, or the absolute path or URL of a
      token file that is used in place.
    tokens: The number of tokens, from 1 to `SHARD_TOKENS`.
    offset: The position of the first token in the file, in bytes.
    checksum: The checksum of this range. It is empty for a token file in a
      bucket, which is not downloaded ahead of training.
    block_checksums: The result of `block_checksums` for this range. If it is
      empty, the range can only be verified whole.
  """

  name: str
  tokens: int
  offset: int = 0
  checksum: str = ''
  block_checksums: str = ''


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Manifest:
  """The tokens of one source. A split is the concatenation of its shards.

  Attributes:
    root: The folder or URL that holds the manifest.
    dtype: The NumPy type of the stored tokens, such as '<u2'.
    tokenizer: The tokenizer's digest, 'bytes', or '' for token files.
    tokenizer_name: The value of `data.tokenizer` during the preparation. Of an
      absolute path, only the last part is kept.
    max_token: The largest token id. For token files in a bucket, it is the
      largest among the first tokens of the first file.
    max_token_at: For token files, the file and position of that token.
    train: The shards to train on.
    test: The held-out shards.
    documents: The number of documents in both splits. A token file is one.
    test_documents: How many documents are held out whole.
    fingerprint: A hash of the token ids of both splits. For token files in a
      bucket, it is a hash of their sizes and version stamps.
    summary: One line that says what was read and what was skipped.
    settings: The settings of the source during the preparation.
    key: A hash of the inputs and settings that the tokens were made from.
    fields: Names the fields of the records that were used and ignored.
    chat: Empty for text. For the rows of `data.chat_rows`, their `sequence`
      length, a hash of the `template`, and counts of the conversations that were
      `truncated` and `dropped`, of all `tokens` and of the `supervised` ones.
    counts: The numbers of records that were `repaired` or `unreadable`, and of
      `texts` that were read beside token files, unless they are zero.
    warnings: What is probably wrong with the listed files. It is not stored.
  """

  root: str
  dtype: str
  tokenizer: str
  tokenizer_name: str = ''
  max_token: int
  max_token_at: str = ''
  train: tuple[Shard, ...]
  test: tuple[Shard, ...]
  documents: int
  test_documents: int = 0
  fingerprint: str
  summary: str = ''
  settings: dict[str, str | int] = dataclasses.field(
    default_factory=dict, hash=False
  )
  key: str = ''
  fields: str = ''
  chat: dict[str, str | int] = dataclasses.field(
    default_factory=dict, hash=False
  )
  counts: dict[str, int] = dataclasses.field(default_factory=dict, hash=False)
  warnings: tuple[str, ...] = dataclasses.field(default=(), compare=False)

  def shards(self, split: str) -> tuple[Shard, ...]:
    return {'train': self.train, 'test': self.test}[split]

  def tokens(self, split: str) -> int:
    return sum(shard.tokens for shard in self.shards(split))

  def location(self, shard: Shard) -> str:
    """Returns the path or URL of the file that holds a shard."""
    return (
      shard.name
      if locations.is_url(shard.name)
      else posixpath.join(self.root, shard.name)
    )

  def nbytes(self, shard: Shard) -> int:
    return shard.tokens * np.dtype(self.dtype).itemsize

  def map(self, shard: Shard) -> Tokens:
    """Maps a local shard read-only, without verifying its checksum."""
    self.check_size(shard)
    return np.memmap(
      self.location(shard), self.dtype, 'r', shard.offset, (shard.tokens,)
    )

  def check_size(self, shard: Shard) -> None:
    """Raises UserError if the file of a local shard is missing or too short."""
    try:
      size = os.stat(self.location(shard)).st_size
    except OSError as e:
      raise self.damaged(shard, e.strerror or str(e)) from e
    needed = shard.offset + self.nbytes(shard)
    if size < needed:
      raise self.damaged(shard, f'{size} of {needed} bytes')

  def verify(self, shard: Shard, tokens: Tokens) -> None:
    """Raises UserError unless `tokens` is the whole, unchanged shard."""
    if len(tokens) != shard.tokens:
      raise self.damaged(shard, f'{len(tokens)} of {shard.tokens} tokens')
    if shard.checksum and checksum(tokens) != shard.checksum:
      raise self.damaged(shard, 'a wrong checksum')

  def damaged(self, shard: Shard, cause: str) -> UserError:
    """Returns the error for a shard that differs from its description."""
    problem = Problem(
      self.location(shard),
      f'a damaged token shard ({cause})',
      f'the tokens that {FILE} describes',
      f'restore the file, or delete {self.root} and tokenize again',
    )
    return UserError([problem])

  def to_json(self) -> str:
    """Returns the stored form. It omits the root, so a folder can be moved."""
    fields = dataclasses.asdict(self)
    del fields['root'], fields['warnings']
    fields = {
      k: x
      for k, x in fields.items()
      if x or k not in ('fields', 'chat', 'counts')
    }
    version = CHAT_VERSION if self.chat else VERSION
    return json.dumps({'version': version, **fields}, indent=1) + '\n'


def parse(stored: bytes, root: str) -> Manifest:
  """Returns the manifest stored in `root`, or raises UserError."""
  try:
    fields = dict(json.loads(stored))
    version = fields.pop('version')
    if version not in (VERSION, CHAT_VERSION):
      raise ValueError(f'format version {version}')
    for split in ('train', 'test'):
      fields[split] = tuple(Shard(**shard) for shard in fields[split])
    if np.dtype(fields['dtype']).kind not in 'iu':
      raise ValueError(f'tokens of type {fields["dtype"]}')
    return Manifest(root=root, **fields)
  except (ValueError, KeyError, TypeError) as e:
    problem = Problem(
      posixpath.join(root, FILE),
      f'an unreadable manifest ({e})',
      f'a token manifest of format version {VERSION} or {CHAT_VERSION}',
      'tokenize the corpus again',
    )
    raise UserError([problem]) from e
