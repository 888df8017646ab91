"""Reads ranges of local shards, and verifies every byte that it returns."""

import os
import threading

import numpy as np

from diloco_jax.data.text.token_cache import manifest
from diloco_jax.data.text.token_cache.manifest import Manifest
from diloco_jax.data.text.token_cache.manifest import Shard


class Reader:
  """Compares the blocks around each range with their checksums.

  Every read is verified, so a file that changes later is noticed too. Several
  threads may read at once.
  """

  def __init__(self, made: Manifest) -> None:
    self.manifest = made
    self._block_bytes = manifest.BLOCK_TOKENS * np.dtype(made.dtype).itemsize
    self._computed: dict[Shard, str] = {}
    self._computing = threading.Lock()  # Keeps one whole shard in memory.

  def read(self, shard: Shard, start: int, stop: int) -> bytes:
    """Returns a range of bytes, counted from the start of a shard.

    Raises:
      UserError: The file does not hold what the manifest describes.
    """
    first_block = start // self._block_bytes
    begin = first_block * self._block_bytes
    end = -(-stop // self._block_bytes) * self._block_bytes
    tokens = self._tokens(shard, begin, min(end, self.manifest.nbytes(shard)))
    if not self._block_checksums(shard).startswith(
      manifest.block_checksums(tokens), first_block * manifest.BLOCK_DIGITS
    ):
      raise self.manifest.damaged(shard, 'a wrong checksum')
    return tokens.view(np.uint8)[start - begin : stop - begin].tobytes()

  def _block_checksums(self, shard: Shard) -> str:
    """Returns those of the manifest, or else those of the verified shard."""
    if known := shard.block_checksums or self._computed.get(shard):
      return known
    with self._computing:
      if shard not in self._computed:
        tokens = self._tokens(shard, 0, self.manifest.nbytes(shard))
        self.manifest.verify(shard, tokens)
        self._computed[shard] = manifest.block_checksums(tokens)
    return self._computed[shard]

  def _tokens(self, shard: Shard, start: int, stop: int) -> manifest.Tokens:
    # A mapped file could change after its check, or shrink and cause SIGBUS.
    try:
      with open(self.manifest.location(shard), 'rb') as file:
        data = os.pread(file.fileno(), stop - start, shard.offset + start)
    except OSError as e:
      raise self.manifest.damaged(shard, e.strerror or str(e)) from e
    if len(data) < stop - start:
      raise self.manifest.damaged(shard, 'a file that is too short')
    return np.frombuffer(data, self.manifest.dtype)
