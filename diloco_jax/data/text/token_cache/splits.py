"""Settles the held-out split of written tokens, and hashes them."""

from collections.abc import Callable, Sequence
import dataclasses

import numpy as np
import xxhash

from diloco_jax.data.text import chat_rows
from diloco_jax.data.text.token_cache import encoding
from diloco_jax.data.text.token_cache import manifest
from diloco_jax.data.text.token_cache.manifest import Manifest
from diloco_jax.data.text.token_cache.manifest import Shard

_FEW_DOCUMENTS = 100
_HASHED_TOKENS = 2**20  # At once.


def needs_tail(made: Manifest) -> bool:
  """Returns whether the documents chosen by content make a poor split."""
  train, test = made.tokens('train'), made.tokens('test')
  too_little = made.documents < _FEW_DOCUMENTS and 100 * test < train
  return not test or test > train or (too_little and not made.chat)


def hold_out_tail(made: Manifest) -> Manifest:
  """Returns a manifest that holds out the end of all tokens instead."""
  shards = made.train + made.test
  width = np.dtype(made.dtype).itemsize
  total = sum(shard.tokens for shard in shards)
  left = total * (100 - encoding.HELD_OUT_PERCENT) // 100
  if made.chat:  # Rows stay whole.
    left -= left % int(made.chat['sequence'])
  train, test = [], []
  for shard in shards:
    kept = min(left, shard.tokens)
    left -= kept
    if kept:
      train.append(Shard(shard.name, kept, shard.offset))
    if kept < shard.tokens:
      offset = shard.offset + kept * width
      test.append(Shard(shard.name, shard.tokens - kept, offset))
  return dataclasses.replace(
    made, train=tuple(train), test=tuple(test), test_documents=0
  )


def hashed(
  made: Manifest, visit: Callable[[Shard, manifest.Tokens], None]
) -> Manifest:
  """Reads local shards to fill in checksums, fingerprint and largest token."""
  fingerprint = xxhash.xxh3_128()
  largest = -1

  def with_checksums(shards: Sequence[Shard]) -> tuple[Shard, ...]:
    nonlocal largest
    fingerprint.update(f'{sum(x.tokens for x in shards)}:'.encode())
    found = []
    for shard in shards:
      tokens = made.map(shard)
      visit(shard, tokens)
      # The fingerprint depends on neither the stored type nor the shards.
      for start in range(0, len(tokens), _HASHED_TOKENS):
        part = tokens[start : start + _HASHED_TOKENS]
        fingerprint.update(part.astype('<u4').data)
        largest = max(
          largest, int((part & chat_rows.ID if made.chat else part).max())
        )
      found.append(
        dataclasses.replace(
          shard,
          checksum=manifest.checksum(tokens),
          block_checksums=manifest.block_checksums(tokens),
        )
      )
    return tuple(found)

  train, test = with_checksums(made.train), with_checksums(made.test)
  return dataclasses.replace(
    made,
    train=train,
    test=test,
    max_token=largest,
    fingerprint=fingerprint.hexdigest(),
  )
