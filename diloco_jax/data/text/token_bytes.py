"""Counts the bytes of text that tokens stand for.

The count comes from the vocabulary. A tokenizer's decoder is no measure: it may
be missing, add spaces, or replace a character of which a row has only a part.
"""

from collections.abc import Callable
import functools
import re
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from diloco_jax.data.text import tokenizer

# A tokenizer loses a part of this text if it changes case or whitespace, folds
# compatibility characters, or has no tokens for rare ones.
_PROBE = 'Two  Spaces,\n\n\ta tab\r\n 12345 Zürich… 東京，हिन्दी 🙂𓀀  '
_BYTE_PIECE = re.compile(r'<0x([0-9A-F]{2})>')


class Lengths(NamedTuple):
  """The bytes of each token, by its id. The last entry serves all larger ids.

  Attributes:
    usual: The lengths within a document. Special tokens have none.
    first: Those at its beginning, without a space that the tokenizer adds.
  """

  usual: NDArray[np.integer]
  first: NDArray[np.integer]

  def of_targets(self, rows: NDArray[np.integer]) -> NDArray[np.integer]:
    """Returns the [B, S] lengths of all but the first of [B, S + 1] tokens."""
    ids = np.minimum(rows.astype(np.int64), len(self.usual) - 1)
    follows_special = self.usual[ids[:, :-1]] == 0
    targets = ids[:, 1:]
    sizes = np.where(follows_special, self.first[targets], self.usual[targets])
    return np.asarray(sizes, np.int64)


@functools.cache
def byte_alphabet() -> dict[str, int]:
  """Maps the character by which ByteLevel spells each byte to that byte."""
  alphabet = {}
  substitute = 256
  for byte in range(256):
    if chr(byte).isprintable() and byte != ord(' '):
      alphabet[chr(byte)] = byte
    else:
      alphabet[chr(substitute)] = byte
      substitute += 1
  return alphabet


def _as_byte_level(piece: str, is_added: bool) -> bytes:
  alphabet = byte_alphabet()
  if is_added or not all(x in alphabet for x in piece):
    return piece.encode()
  return bytes(alphabet[x] for x in piece)


def _as_sentencepiece(piece: str, is_added: bool) -> bytes:
  del is_added  # Gemma's added tokens spell a space in the same way.
  if byte := _BYTE_PIECE.fullmatch(piece):
    return bytes.fromhex(byte[1])
  return piece.replace('\u2581', ' ').encode()


_SPELLINGS: tuple[Callable[[str, bool], bytes], ...] = (
  _as_byte_level,
  _as_sentencepiece,
)


@functools.lru_cache(maxsize=4)
def lengths(known: tokenizer.Tokenizer) -> Lengths | None:
  """Returns the lengths, or None if the tokens do not preserve the text.

  A tokenizer that drops or changes text makes it easier to predict, so its loss
  cannot be compared by any count of bytes.
  """
  if isinstance(known, tokenizer.Bytes):
    ones = np.array([1] * known.size + [0])
    return Lengths(usual=ones, first=ones)
  pieces = tokenizer.pieces(known)
  added = getattr(known, 'added', {})
  try:
    (probe,) = known.encode([_PROBE])
  except Exception:  # The library raises this for a word that it lacks.
    return None
  for spell in _SPELLINGS:
    spelled = b''.join(spell(pieces[k], pieces[k] in added) for k in probe)
    if spelled.removeprefix(b' ') == _PROBE.encode():
      texts = [*(spell(x, x in added) for x in pieces), b'']
      added_space = b' ' if spelled.startswith(b' ') else b''
      return Lengths(
        usual=np.array([len(x) for x in texts]),
        first=np.array([len(x.removeprefix(added_space)) for x in texts]),
      )
  return None
