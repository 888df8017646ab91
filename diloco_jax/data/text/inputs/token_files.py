"""Reads token ids from raw files, and from those with a known header."""

from collections.abc import Iterator
import io
import math
import struct
from typing import IO

import numpy as np

from diloco_jax.data.text.inputs import base

NPY = b'\x93NUMPY'
# The first number of llm.c's header, and the type of the ids that follow.
LLM_C = {
  (20240520).to_bytes(4, 'little'): '<u2',
  (20240801).to_bytes(4, 'little'): '<u4',
}
_LLM_C_HEADER_BYTES = 1024
LIT_GPT = b'LITPKDS'
# Its header has that text, a version, the code of a type, and the number of ids.
_LIT_GPT_HEADER = struct.Struct('<7sQBQ')
_LIT_GPT_TYPES = {1: '|u1', 2: '|i1', 3: '<i2', 4: '<i4', 5: '<i8', 8: '<u2'}


def _npy(head: bytes, where: str) -> base.TokenFile:
  file = io.BytesIO(head)
  if np.lib.format.read_magic(file) == (1, 0):
    shape, fortran, dtype = np.lib.format.read_array_header_1_0(file)
  else:
    shape, fortran, dtype = np.lib.format.read_array_header_2_0(file)
  if dtype.kind not in 'iu':
    raise base.refusal(where, f'an array of {dtype}', 'integer token ids')
  if fortran:
    fix = 'save np.ascontiguousarray(tokens)'
    raise base.refusal(where, 'an array in Fortran order', 'C order', fix)
  return base.TokenFile(dtype.str, file.tell(), math.prod(shape))


def _lit_gpt(head: bytes, where: str) -> base.TokenFile:
  size = _LIT_GPT_HEADER.size
  _, version, code, tokens = _LIT_GPT_HEADER.unpack_from(head.ljust(size))
  if version != 1 or code not in _LIT_GPT_TYPES:
    expected = 'version 1 with integer ids'
    raise base.refusal(where, 'an unknown header of lit-gpt', expected)
  return base.TokenFile(_LIT_GPT_TYPES[code], size, tokens)


def _is_litdata(head: bytes) -> bool:
  """Its chunks begin with a count of items, and a table of their offsets."""
  count, *rest = np.frombuffer(head, '<u4', len(head) // 4).tolist() or [0]
  offsets = rest[: count + 1]
  return (
    len(offsets) > 1
    and offsets[0] == 4 * (count + 2)
    and offsets == sorted(offsets)
    and offsets[-1] >= len(head)
  )


def _raw_dtype(head: bytes) -> str:
  """Wide ids show in their upper 16-bit words, which are zero or small."""
  words = np.frombuffer(head, '<u2', len(head) // 2)
  if len(head) % 4 or words[1::2].max(initial=0) > 4:
    return '<u2'
  if words[1::2].any() and words[::2].max() < 256:
    return '<u2'  # A tiny vocabulary, rather than ids above 65535.
  wide = len(head) % 8 == 0 and not (words[2::4].any() or words[3::4].any())
  return '<i8' if wide else '<u4'


def layout(head: bytes, where: str, token_dtype: str) -> base.TokenFile:
  """The layout of a token file; `tokens` is -1 if it has no header."""
  if head.startswith(NPY):
    return _npy(head, where)
  if head[:4] in LLM_C:
    tokens = int.from_bytes(head[8:12], 'little')
    return base.TokenFile(LLM_C[head[:4]], _LLM_C_HEADER_BYTES, tokens)
  if head.startswith(LIT_GPT):
    return _lit_gpt(head, where)
  if _is_litdata(head):
    got = "a chunk of litdata, whose header does not give its items' type"
    fix = 'read the items with litdata, and save their ids with np.save'
    raise base.refusal(where, got, 'token ids', fix)
  return base.TokenFile(np.dtype(token_dtype or _raw_dtype(head)).str, 0, -1)


def checked(found: base.TokenFile, size: int, where: str) -> base.TokenFile:
  """Returns the layout with its token count, if a file's size agrees."""
  dtype = np.dtype(found.dtype)
  tokens, rest = divmod(size - found.offset, dtype.itemsize)
  if found.tokens not in (-1, tokens):
    got = f'{max(tokens, 0)} tokens'
    expected = f'the {found.tokens} that its header announces'
    raise base.refusal(where, got, expected, 'the file may be truncated')
  if rest:
    fix = 'the file is truncated, or data.token_dtype must name its type'
    raise base.refusal(where, f'{size} bytes', f'whole {dtype} tokens', fix)
  return found._replace(tokens=tokens)


def read(
  stream: IO[bytes], found: base.TokenFile, where: str
) -> Iterator[np.ndarray]:
  size = len(stream.read(found.offset))
  dtype = np.dtype(found.dtype)
  while data := stream.read(base.CHUNK_BYTES):
    size += len(data)
    ids = np.frombuffer(data, dtype, len(data) // dtype.itemsize)
    yield ids.astype(dtype.newbyteorder('='), copy=False)
  checked(found, size, where)
